//! Judges the rules of ufw and firewalld. Does no I/O.
//!
//! Each remedy is a shell command that stays correct when more nodes join. So it names no node: the node's own rules
//! admit only the cluster's nodes to pods and to VXLAN.

use super::core::{Check, Facts, Finding, Level, NEEDS_ROOT, Port, Purpose};

/// The firewalld policy that lets the nodes' own packets through to pods.
pub(super) const POLICY: &str = "phalanx";
const PERMANENT: &str = "firewall-cmd --permanent";
const RELOAD: &str = "firewall-cmd --reload";
/// The services of firewalld that have one of a node's ports.
const SERVICES: [(&str, &str); 3] = [("http", "80/tcp"), ("https", "443/tcp"), ("kube-apiserver", "6443/tcp")];

/// An active firewall, as its own tool lists it.
#[derive(Debug)]
pub(super) enum Firewall {
    Ufw {
        status: String,
    },
    Firewalld {
        ports: String,
        services: String,
        /// The sources of the zone `trusted`.
        trusted: String,
        /// The rich rules of [`POLICY`], if that exists.
        policy: Option<String>,
    },
}

impl Firewall {
    fn allows(&self, port: &Port) -> bool {
        match self {
            Self::Ufw { status } => {
                let admits = |line: &&str| line.contains(" ALLOW IN ") || line.contains(" LIMIT IN ");
                let allowed = status.lines().filter(admits).filter(|line| !line.contains(" on lo "));
                let mut targets = allowed.filter_map(|line| line.split_whitespace().next());
                // A rule for all ports of some source is probably for the other nodes.
                status.contains("allow (incoming)") || targets.any(|rule| rule == "Anywhere" || covers(rule, port))
            }
            Self::Firewalld { ports, services, .. } => {
                let named = SERVICES.iter().filter(|(name, _)| services.split_whitespace().any(|one| one == *name));
                ports.split_whitespace().chain(named.map(|(_, rule)| *rule)).any(|rule| covers(rule, port))
            }
        }
    }

    /// Returns what is wrong if these ports are closed, and the command that opens them.
    fn opening(&self, ports: &[String]) -> (String, String) {
        let listed = ports.join(", ");
        match self {
            Self::Ufw { .. } => {
                let commands: Vec<String> = ports.iter().map(|port| format!("ufw allow {port}")).collect();
                (format!("ufw has no rule for {listed}"), commands.join("; "))
            }
            Self::Firewalld { .. } => {
                let command = format!("{PERMANENT} --add-port={}; {RELOAD}", ports.join(" --add-port="));
                (format!("firewalld's default zone blocks {listed}"), command)
            }
        }
    }
}

pub(super) fn firewall(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("firewall");
    let firewall = match &facts.firewall {
        Some(firewall) => firewall,
        None if !facts.has_systemd => return check.or(Level::Skipped, "checked only under systemd"),
        None if !facts.is_root => return check.or(Level::Skipped, NEEDS_ROOT),
        None => {
            return check.or(Level::Skipped, "neither ufw nor firewalld is active; a running node probes other rules");
        }
    };

    for (is_ingress, consequence) in [(false, ""), (true, ", so visitors cannot reach Ingresses on this node")] {
        let needed = facts.ports.iter().filter(|port| (port.purpose == Purpose::Ingress) == is_ingress);
        let closed = needed.filter(|port| !port.at.ip().is_loopback() && !firewall.allows(port));
        let closed: Vec<String> = closed.map(|port| format!("{}/{}", port.at.port(), port.protocol)).collect();

        if !closed.is_empty() {
            let (fault, command) = firewall.opening(&closed);
            check.add(Level::Warning, fault + consequence, command);
        }
    }

    if let Firewall::Firewalld { trusted, policy, .. } = firewall
        && facts.isolates_pods
    {
        trust_ranges(&mut check, facts, trusted);
        forward_to_pods(&mut check, facts, policy.as_deref());
    }
    check.or(Level::Ok, "the node's ports are open")
}

fn trust_ranges(check: &mut Check, facts: &Facts, trusted: &str) {
    let ranges = facts.ranges.iter().flat_map(|ranges| ranges.split(','));
    let blocked: Vec<&str> = ranges.filter(|range| !trusted.split_whitespace().any(|one| one == *range)).collect();

    if !blocked.is_empty() {
        let command = format!("{PERMANENT} --zone=trusted --add-source={}; {RELOAD}", blocked.join(" --add-source="));
        check.add(Level::Warning, "firewalld does not trust the pod and Service ranges", command);
    }
}

/// The Ingress and node ports of another node send from its own address, which no trusted range contains.
fn forward_to_pods(check: &mut Check, facts: &Facts, policy: Option<&str>) {
    let [pods, _] = &facts.ranges;
    let has_rule = |range: &&str| policy.is_some_and(|rules| rules.contains(&format!("address=\"{range}\" accept")));
    let rule = |range: &str| {
        let family = if range.contains(':') { "ipv6" } else { "ipv4" };
        format!(
            "{PERMANENT} --policy={POLICY} --add-rich-rule='rule family={family} destination address={range} accept'"
        )
    };
    let rules: Vec<String> = pods.split(',').filter(|range| !has_rule(range)).map(rule).collect();
    if rules.is_empty() {
        return;
    }

    let mut commands = Vec::new();
    if policy.is_none() {
        commands.push(format!("{PERMANENT} --new-policy={POLICY}"));
        commands
            .extend(["ingress", "egress"].map(|side| format!("{PERMANENT} --policy={POLICY} --add-{side}-zone=ANY")));
    }
    commands.extend(rules);
    commands.push(RELOAD.to_owned());

    let message = "firewalld keeps the Ingress and node ports of other nodes from this node's pods";
    check.add(Level::Warning, message, commands.join("; "));
}

/// Returns whether a rule such as `6443`, `80,443/tcp` or `7000-8000/udp` covers a port.
fn covers(rule: &str, port: &Port) -> bool {
    let (ranges, protocol) = rule.split_once('/').unwrap_or((rule, port.protocol));
    let contains = |range: &str| {
        let (first, last) = range.split_once([':', '-']).unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if (first..=last).contains(&port.at.port()))
    };
    protocol == port.protocol && ranges.split(',').any(contains)
}

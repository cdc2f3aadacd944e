//! Lets pod traffic through the host's `iptables` rules, in both backends: nftables and legacy.
//!
//! A packet has to pass every table, so a rule in a table of ours cannot undo a drop in another. Docker, ufw and many cloud images drop whatever
//! they do not know in `FORWARD`, and in `INPUT`, where pods reach the node's resolver and a local API server. So each of the two chains gets one
//! jump to a chain of ours that accepts the cluster's traffic.
//!
//! The jump goes directly before the chain's catch-all `DROP` or `REJECT`, or at its end: the administrator's specific rules still apply first.
//!
//! Must never open a port of the machine to other hosts, except those of `replication`, and `gate` keeps those away from pods.
//! Called when an agent starts, and by `drift`.
use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};

use super::replication::first_addresses_mask;
use super::{NetworkError, Node, names};
use crate::nft::{Batch, Family, Field, Ip, Listed, NftError, Rule, Socket, Table, Verdict};

/// The prefix of our chains, of every cluster on the machine.
const PREFIX: &str = "PHALANX-";
/// How deep jumps are followed in search of a catch-all rule.
const DEPTH_MAX: u32 = 4;
/// The shortest time between two checks of the legacy backend, each of which starts a process.
const LEGACY_INTERVAL: Duration = Duration::from_millis(1_500);

/// What a rule means for the position of our jump.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Drops or rejects every packet.
    Deny,
    /// Sends every packet to this chain.
    Jump(String),
    /// Returns some or all packets to the calling chain.
    Return,
    Other,
}

impl Step {
    fn jumps_to(&self, chain: &str) -> bool {
        matches!(self, Self::Jump(to) if to == chain)
    }
}

/// Lists the rules of a chain.
type Chains<'a, E> = dyn FnMut(&str) -> Result<Vec<Step>, E> + 'a;

/// The index of the first rule that no packet gets past.
fn catch_all<E>(steps: &[Step], chains: &mut Chains<'_, E>, depth: u32) -> Result<Option<usize>, E> {
    for (index, step) in steps.iter().enumerate() {
        match step {
            Step::Deny => return Ok(Some(index)),
            Step::Return if depth > 0 => break,
            Step::Jump(chain) if depth < DEPTH_MAX && !chain.starts_with(PREFIX) => {
                let called = chains(chain)?;
                if catch_all(&called, chains, depth + 1)?.is_some() {
                    return Ok(Some(index));
                }
            }
            _ => {}
        }
    }
    Ok(None)
}

/// Whether the jump to `ours` is directly before the rule `end`, apart from the jumps of other clusters.
fn is_in_place(steps: &[Step], end: Option<usize>, ours: &str) -> bool {
    let before = steps[..end.unwrap_or(steps.len())].iter().rev();
    let mut last = before.take_while(|step| matches!(step, Step::Jump(to) if to.starts_with(PREFIX)));
    last.any(|step| step.jumps_to(ours))
}

/// One of our chains, and the built-in chain that jumps to it.
struct Opening {
    builtin: &'static str,
    chain: String,
    pods: IpNet,
    /// Packets are accepted that have a pod's address in one of these fields.
    ends: &'static [Field],
    /// They must arrive on an interface with this prefix: other hosts could forge a pod's address.
    interface: Option<&'static str>,
    /// Packets between the first addresses of this range's nodes are accepted on any interface. `replication` narrows
    /// that down, because older versions of `iptables` cannot list a table with a native match for ports.
    replicating: Option<Ipv4Net>,
}

/// `name` distinguishes the chains of different clusters.
fn openings(node: &Node, pods: IpNet, name: &str) -> [Opening; 2] {
    let (both, source) = (&[Field::Source, Field::Destination], &[Field::Source]);
    // Plugins choose the names of their interfaces.
    let interface = (!node.config.plugins).then_some(names::INTERFACE_PREFIX);
    let replicating = (pods.addr().is_ipv4() && !node.config.plugins).then_some(node.config.cluster.pods);
    [
        // A remote pod's reply to a node port's client arrives on the machine's own interface.
        Opening {
            builtin: "FORWARD",
            chain: format!("{PREFIX}{name}"),
            pods,
            ends: both,
            interface: None,
            replicating: None,
        },
        Opening { builtin: "INPUT", chain: format!("{PREFIX}IN-{name}"), pods, ends: source, interface, replicating },
    ]
}

/// Adds or moves whatever is missing or misplaced. Returns whether anything was.
pub(super) fn open(node: &Node) -> Result<bool, NetworkError> {
    let mut socket = Socket::open()?;
    let is_first = !node.firewall.lock().has_written;
    let mut changed = false;
    for pods in node.config.cluster.pods() {
        let (table, openings) = in_nftables(node, pods);
        let chains = chains(&mut socket, &table)?;
        for opening in openings.iter().filter(|opening| chains.iter().any(|chain| chain == opening.builtin)) {
            changed |= opening.open(&mut socket, &table, is_first)?;
        }
    }
    node.firewall.lock().has_written = true;
    Ok(open_legacy(node) || changed)
}

/// Removes our chains and the jumps to them.
pub(super) fn close(node: &Node) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    for pods in node.config.cluster.pods() {
        let (table, openings) = in_nftables(node, pods);
        let chains = chains(&mut socket, &table)?;
        for opening in openings.iter().filter(|opening| chains.contains(&opening.chain)) {
            match opening.close(&mut socket, &table) {
                // Another leaving node removed it first.
                Err(error) if error.is_missing() => {}
                result => result?,
            }
        }
        if let Err(error) = Legacy::each(node, pods, Legacy::close) {
            tracing::warn!(%error, "cannot remove the rules for pod traffic from iptables-legacy");
        }
    }
    Ok(())
}

// ---- the nftables backend --------------------------------------------------------------------------------------------------------

fn in_nftables(node: &Node, pods: IpNet) -> (Table, [Opening; 2]) {
    let family = if pods.addr().is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
    // `nft` does not accept colons in names.
    (Table::new(family, "filter"), openings(node, pods, &pods.network().to_string().replace(':', ".")))
}

fn chains(socket: &mut Socket, table: &Table) -> Result<Vec<String>, NftError> {
    socket.chains(table).or_else(|error| if error.is_missing() { Ok(Vec::new()) } else { Err(error) })
}

fn step(rule: &Listed) -> Step {
    match &rule.verdict {
        Some(Verdict::Return) => Step::Return,
        _ if rule.is_conditional => Step::Other,
        Some(Verdict::Drop) => Step::Deny,
        Some(Verdict::Jump(chain) | Verdict::Goto(chain)) => Step::Jump(chain.clone()),
        _ if rule.rejects => Step::Deny,
        _ => Step::Other,
    }
}

impl Opening {
    /// With `is_first`, it replaces the rules even if they seem complete, because they may be an earlier version's.
    fn open(&self, socket: &mut Socket, table: &Table, is_first: bool) -> Result<bool, NftError> {
        let rules = socket.listed(table, self.builtin)?;
        let steps: Vec<Step> = rules.iter().map(step).collect();
        let mut called = |chain: &str| socket.listed(table, chain).map(|rules| rules.iter().map(step).collect());
        let end = catch_all(&steps, &mut called, 0)?;
        let is_placed = is_in_place(&steps, end, &self.chain);
        let count = self.ends.len() + usize::from(self.replicating.is_some());
        if !is_first && is_placed && socket.listed(table, &self.chain)?.len() == count {
            return Ok(false);
        }
        let rule = || Rule::new(Ip::of(self.pods.addr()));
        let mut batch = Batch::new();
        batch.add_chain(table, &self.chain, None);
        batch.flush_chain(table, &self.chain);
        for end in self.ends {
            let from = self.interface.into_iter().fold(rule(), Rule::arrives_on);
            batch.add_rule(table, &self.chain, &from.within(*end, self.pods).counter().verdict(&Verdict::Accept));
        }
        if let Some(pods) = self.replicating {
            let at_first = |rule: Rule, end| rule.masked(end, first_addresses_mask(pods), pods.network());
            let between = [Field::Source, Field::Destination].into_iter().fold(rule(), at_first);
            batch.add_rule(table, &self.chain, &between.counter().verdict(&Verdict::Accept));
        }
        self.delete_jumps(&mut batch, table, &rules);
        let jump = rule().counter().verdict(&Verdict::Jump(self.chain.clone()));
        match end {
            Some(end) => batch.insert_rule(table, self.builtin, rules[end].number, &jump),
            None => batch.add_rule(table, self.builtin, &jump),
        }
        match socket.commit(batch) {
            // The chain has changed meanwhile. `drift` checks it again.
            Err(error) if error.is_missing() => Ok(true),
            result => result.map(|()| true),
        }
    }

    fn close(&self, socket: &mut Socket, table: &Table) -> Result<(), NftError> {
        let mut batch = Batch::new();
        self.delete_jumps(&mut batch, table, &socket.listed(table, self.builtin)?);
        batch.delete_chain(table, &self.chain);
        socket.commit(batch)
    }

    fn delete_jumps(&self, batch: &mut Batch, table: &Table, rules: &[Listed]) {
        for rule in rules.iter().filter(|rule| step(rule).jumps_to(&self.chain)) {
            batch.delete_rule(table, self.builtin, rule.number);
        }
    }
}

// ---- the legacy backend ----------------------------------------------------------------------------------------------------------

/// What is known from earlier checks.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// Whether this process has written its chains in the nftables backend.
    has_written: bool,
    /// When the legacy backend was last checked, and whether that failed.
    checked_at: Option<Instant>,
    has_failed: bool,
}

/// A failure is only logged: the table may well be open, and must not cost the node its pod network.
fn open_legacy(node: &Node) -> bool {
    let Checks { checked_at, has_failed, .. } = &mut *node.firewall.lock();
    if checked_at.is_some_and(|at| at.elapsed() < LEGACY_INTERVAL) {
        return false;
    }
    *checked_at = Some(Instant::now());
    let mut families = node.config.cluster.pods();
    let result =
        families.try_fold(false, |changed, pods| Legacy::each(node, pods, Legacy::open).map(|now| now || changed));
    if let (Err(error), false) = (&result, *has_failed) {
        tracing::warn!(
            %error,
            "cannot check whether iptables-legacy blocks pod traffic; if it does, accept {} in its FORWARD and INPUT chains",
            node.config.cluster.pods
        );
    }
    *has_failed = result.is_err();
    result.unwrap_or_default()
}

/// The legacy `filter` table of one address family. It has no netlink interface, so the host's own program changes it.
struct Legacy {
    program: String,
    /// The output of `iptables -S`.
    rules: String,
}

impl Legacy {
    /// Applies `change` to each opening, if the table is loaded in the calling thread's network namespace. Returns whether any changed.
    fn each(node: &Node, pods: IpNet, change: fn(&Self, &Opening) -> io::Result<bool>) -> io::Result<bool> {
        let family = if pods.addr().is_ipv4() { "ip" } else { "ip6" };
        let loaded = std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
        if !loaded.unwrap_or_default().lines().any(|table| table == "filter") {
            return Ok(false);
        }
        let mut table = Self { program: format!("{family}tables-legacy"), rules: String::new() };
        table.rules = match table.run("-S") {
            // Before iptables 1.8 there is no other backend, and the program has no suffix.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                table.program = format!("{family}tables");
                if table.run("-V")?.contains("nf_tables") {
                    return Err(error);
                }
                table.run("-S")?
            }
            listed => listed?,
        };
        // Chain names have at most 28 characters here, too few for an IPv6 address.
        let openings = openings(node, pods, &node.config.cluster.pods.network().to_string());
        openings.iter().try_fold(false, |changed, opening| Ok(change(&table, opening)? || changed))
    }

    fn open(&self, opening: &Opening) -> io::Result<bool> {
        let Opening { builtin, chain, pods, ends, .. } = opening;
        let steps = self.steps(builtin);
        let end = catch_all::<io::Error>(&steps, &mut |chain| Ok(self.steps(chain)), 0)?;
        let is_open = end.is_none() && self.has(&format!("-P {builtin} ACCEPT"));

        // As `iptables -S` prints them.
        let accept = |end: &Field| {
            let flag = if *end == Field::Source { "-s" } else { "-d" };
            let interface = opening.interface.map(|prefix| format!(" -i {prefix}+")).unwrap_or_default();
            format!("-A {chain} {flag} {pods}{interface} -j ACCEPT")
        };
        let mut rules: Vec<String> = ends.iter().map(accept).collect();
        rules.extend(opening.replicating.map(|pods| {
            // The mask is a prefix if the range has room for only one node.
            let mask = first_addresses_mask(pods);
            let mask = ipnet::ipv4_mask_to_prefix(mask).map_or_else(|_| mask.to_string(), |length| length.to_string());
            format!("-A {chain} -s {0}/{mask} -d {0}/{mask} -j ACCEPT", pods.network())
        }));
        if is_open || (is_in_place(&steps, end, chain) && rules.iter().all(|rule| self.has(rule))) {
            return Ok(false);
        }

        self.run(&format!("{} {chain}", if self.has(&format!("-N {chain}")) { "-F" } else { "-N" }))?;
        for rule in &rules {
            self.run(rule)?;
        }
        self.delete_jumps(opening)?;
        let before = steps[..end.unwrap_or(steps.len())].iter().filter(|step| !step.jumps_to(chain)).count();
        self.run(&format!("-I {builtin} {} -j {chain}", before + 1)).map(|_| true)
    }

    fn close(&self, opening: &Opening) -> io::Result<bool> {
        if !self.has(&format!("-N {}", opening.chain)) {
            return Ok(false);
        }
        self.delete_jumps(opening)?;
        self.run(&format!("-F {}", opening.chain))?;
        self.run(&format!("-X {}", opening.chain)).map(|_| true)
    }

    fn delete_jumps(&self, Opening { builtin, chain, .. }: &Opening) -> io::Result<()> {
        let steps = self.steps(builtin);
        let mut jumps = steps.iter().filter(|step| step.jumps_to(chain));
        jumps.try_for_each(|_| self.run(&format!("-D {builtin} -j {chain}")).map(drop))
    }

    fn has(&self, line: &str) -> bool {
        self.rules.lines().any(|rule| rule == line)
    }

    fn steps(&self, chain: &str) -> Vec<Step> {
        let prefix = format!("-A {chain}");
        let rules = self.rules.lines().filter_map(|line| line.strip_prefix(&prefix));
        rules.filter(|rule| rule.is_empty() || rule.starts_with(' ')).map(|rule| parse(rule.trim())).collect()
    }

    fn run(&self, arguments: &str) -> io::Result<String> {
        let failed = |why: &dyn std::fmt::Display| format!("`{} {arguments}` failed: {why}", self.program);
        let mut command = Command::new(&self.program);
        // Other programs hold the table's lock while they change it.
        command.args(["-w", "1"]).args(arguments.split_whitespace()).stdin(Stdio::null());
        let output = command.output().map_err(|error| io::Error::new(error.kind(), failed(&error)))?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(io::Error::other(failed(&String::from_utf8_lossy(&output.stderr).trim()))),
        }
    }
}

/// Parses a line of `iptables -S`, after the chain's name.
fn parse(rule: &str) -> Step {
    if rule.ends_with("-j RETURN") {
        return Step::Return;
    }
    let after_comment = rule.strip_prefix("-m comment --comment ").and_then(|rest| match rest.strip_prefix('"') {
        Some(quoted) => quoted.split_once("\" "),
        None => rest.split_once(' '),
    });
    let mut words = after_comment.map_or(rule, |(_, rest)| rest).split(' ');
    match (words.next(), words.next()) {
        (Some("-j"), Some("DROP" | "REJECT")) => Step::Deny,
        // A target such as LOG counts as an empty chain.
        (Some("-j" | "-g"), Some(chain)) => Step::Jump(chain.to_owned()),
        _ => Step::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_is_inserted_before_the_first_catch_all_rule() {
        for (rules, expected, placed) in [
            ("-A F -s 10.0.0.0/8 -j DROP\n-A F -j PHALANX-a", None, true),
            ("-A F -j PHALANX-a\n-A F -s 10.0.0.0/8 -j DROP", None, false),
            ("-A F -j REJECT --reject-with icmp-host-prohibited\n-A F -j PHALANX-a", Some(0), false),
            ("-A F -j PHALANX-a\n-A F -j PHALANX-b\n-A F -m comment --comment \"the rest\" -j DROP", Some(2), true),
            ("-A F -m comment --comment ssh -m tcp --dport 22 -j DROP", None, false),
            ("-A F -j LOG\n-A F -j F2\n-A F2 -p icmp -j ACCEPT\n-A F2 -j REJECT", Some(1), false),
            ("-A F -j ALLOWLIST\n-A ALLOWLIST -s 10.0.0.0/8 -j RETURN\n-A ALLOWLIST -j DROP", None, false),
            ("-A F -j F", None, false),
        ] {
            let table = Legacy { program: String::new(), rules: rules.to_owned() };
            let steps = table.steps("F");
            let end = catch_all::<()>(&steps, &mut |chain| Ok(table.steps(chain)), 0).unwrap();
            assert_eq!((end, is_in_place(&steps, end, "PHALANX-a")), (expected, placed), "{rules}");
        }
    }
}

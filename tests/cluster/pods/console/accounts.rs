//! Opens the server's own console with three accounts, and compares each page with what that account's kubectl shows.

use std::process::Command;

use phalanx_test_support::skip;
use serde::Serialize;
use serde_json::{Value, json};

use super::browser::Browser;
use crate::cluster::support::{Cluster, text};

/// Each list with its resource.
const LISTS: [(&str, &str); 7] = [
    ("#/workloads", "deployments"),
    ("#/pods", "pods"),
    ("#/nodes", "nodes"),
    ("#/services", "services"),
    ("#/list/core/secrets", "secrets"),
    ("#/list/core/namespaces", "namespaces"),
    ("#/list/core/configmaps", "configmaps"),
];
/// Each other page, with a request that it needs, and what it shows then.
const OTHERS: [(&str, &str, &str); 6] = [
    ("#/events", "get events", "Scaled up"),
    ("#/tree", "get --raw /phalanx/v1/tree", "scheduler"),
    ("#/object/apps/deployments/shop/web", "get deployment web -n shop", "Rollout complete"),
    ("#/object/core/services/shop/web", "get service web -n shop", "web.shop.svc"),
    ("#/object/core/secrets/shop/login", "get secret login -n shop", "password"),
    ("#/object/core/nodes/-/n1", "get node n1", "Pods on this node"),
];

/// A ServiceAccount of the namespace `shop`.
struct Account<'a> {
    cluster: &'a Cluster,
    name: &'static str,
}

/// What kubectl shows of a list: the words of each row, without ages. `None` if it is forbidden.
#[derive(Serialize)]
struct Listed(Option<Vec<Vec<String>>>);

#[test]
fn console_shows_each_account_what_its_kubectl_shows() {
    let Some((cluster, mut browser)) = start() else { return };

    for name in ["administrator", "viewer", "nobody"] {
        let account = Account { cluster: &cluster, name };
        account.sign_in(&mut browser);
        assert_eq!(browser.until("a namespace", "namespaces() && [namespaces().value]"), json!([account.namespace()]));

        for (page, resource) in LISTS {
            browser.go(page);
            browser.evaluate(&format!("agrees({})", json!(account.list(resource))));
        }
        for (page, request, words) in OTHERS {
            browser.go(page);
            match account.kubectl(request) {
                Some(_) => browser.shows(words),
                None => drop(browser.until(page, &format!("refusals().length > 0 && !shows({})", json!(words)))),
            }
        }

        browser.go("#/wall");
        let ready = |Listed(rows): Listed, state: &str| {
            rows.map(|rows| [rows.iter().filter(|row| row.iter().any(|word| word == state)).count(), rows.len()])
        };
        let figures = json!([ready(account.list("pods"), "1/1"), ready(account.list("nodes"), "Ready")]);
        browser.evaluate(&format!("wallAgrees({figures})"));

        assert_eq!(browser.evaluate("forbidden"), json!([]));
        browser.leave("control('Sign out').click()");
        browser.until("the form", "Boolean(control('Sign in'))");
        assert_eq!(browser.evaluate("Object.values(sessionStorage).some((value) => value.startsWith('ey'))"), false);
    }
}

#[test]
fn console_comparison_catches_a_stale_value_and_a_swallowed_refusal() {
    let Some((cluster, mut browser)) = start() else { return };
    let viewer = Account { cluster: &cluster, name: "viewer" };
    let differences = |browser: &mut Browser, resource| {
        browser.evaluate(&format!("differences({})", json!(viewer.list(resource)))).to_string()
    };
    viewer.sign_in(&mut browser);
    browser.evaluate("plantFaults()");

    browser.go("#/workloads");
    browser.evaluate(&format!("agrees({})", json!(viewer.list("deployments"))));
    cluster.must(&["scale", "deployment", "web", "-n", "shop", "--replicas", "3"]);
    assert!(differences(&mut browser, "deployments").contains("web lacks"));

    browser.go("#/list/core/secrets");
    browser.shows("None.");
    assert!(differences(&mut browser, "secrets").contains("no refusal"));
}

fn start() -> Option<(Cluster, Browser)> {
    if Command::new("kubectl").args(["version", "--client"]).output().is_err() {
        skip("kubectl on the PATH");
        return None;
    }
    let mut browser = Browser::start()?;
    let cluster = Cluster::with_nodes(2, 1);
    cluster.must(&["create", "namespace", "shop"]);
    cluster.apply(&super::super::deployment(1).replace("web", "other"));
    let web = cluster.file("web.json", &super::super::deployment(2));
    for command in [
        &format!("apply -f {}", web.display()),
        "expose deployment web --port 80",
        "create secret generic login --from-literal password=swordfish",
        "create serviceaccount administrator",
        "create serviceaccount viewer",
        "create serviceaccount nobody",
        "create clusterrolebinding administrator --clusterrole cluster-admin --serviceaccount shop:administrator",
        "create rolebinding viewer --clusterrole view --serviceaccount shop:viewer",
        "rollout status deployment/web",
    ] {
        cluster.must(&Vec::from_iter(command.split(' ').chain(["-n", "shop"])));
    }
    cluster.must(&["rollout", "status", "deployment/other"]);
    cluster.wait_for("the viewer's role", || Account { cluster: &cluster, name: "viewer" }.list("pods").0.is_some());

    let config: Value = serde_json::from_str(&cluster.must(&["config", "view", "-o", "json"])).expect("a kubeconfig");
    browser.open(&format!("{}/console/", text(&config["clusters"][0]["cluster"]["server"])));
    Some((cluster, browser))
}

impl Account<'_> {
    fn sign_in(&self, browser: &mut Browser) {
        let token = self.cluster.must(&["create", "token", self.name, "-n", "shop"]);
        browser.until("the form", "Boolean(control('Sign in'))");
        browser.evaluate(&format!("enter(document.getElementById('token'), {})", json!(token.trim())));
        browser.press("Sign in");
        browser.until("the menu", "Boolean(control('Sign out'))");
    }

    /// The one that its console selects. It is empty for all.
    fn namespace(&self) -> &'static str {
        if self.name == "administrator" { "" } else { "shop" }
    }

    /// Returns the output, or `None` if the request is forbidden.
    fn kubectl(&self, request: &str) -> Option<String> {
        let scope = match self.namespace() {
            _ if request.contains(" -n ") || request.contains("--raw") || request.contains("node ") => None,
            "" => Some("--all-namespaces".to_owned()),
            namespace => Some(format!("--namespace={namespace}")),
        };
        let mut command = Command::new("kubectl");
        command.args(request.split(' ')).args(scope).arg(format!("--as=system:serviceaccount:shop:{}", self.name));
        command.env("KUBECONFIG", self.cluster.dir().join("kubeconfig")).env("HOME", self.cluster.dir());
        let output = command.output().expect("run");

        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || errors.contains("Forbidden"), "kubectl {request}: {errors}");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn list(&self, resource: &str) -> Listed {
        Listed(self.kubectl(&format!("get {resource}")).map(|table| {
            let mut lines = table.lines().map(str::split_whitespace);
            let columns: Vec<&str> = lines.next().into_iter().flatten().collect();
            let is_figure = |(column, word): &(&&str, &str)| **column != "AGE" && *word != "<none>";
            lines
                .map(|row| columns.iter().zip(row).filter(is_figure).map(|(_, word)| word.to_owned()).collect())
                .collect()
        }))
    }
}

//! `auth reconcile`, `cluster-info` and `config`.

use super::*;

const RIGHTS: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader, namespace: shop}
rules:
- {apiGroups: [''], resources: [pods], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects:
- {kind: User, name: ann}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: beside}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_reconcile_removes_permissions_only_on_request() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("rights.yaml", RIGHTS);
    let names = ["role.rbac.authorization.k8s.io/reader", "rolebinding.rbac.authorization.k8s.io/readers"];
    let said = |remark: &str| names.map(|name| format!("{name} reconciled{remark}\n")).concat();
    phalanx.says("auth reconcile -f rights.yaml --dry-run", &said(" (dry run)")).await;
    phalanx.fails("get ns shop", "not found").await;
    // The command also creates their namespace.
    phalanx.says("auth reconcile -f rights.yaml", &said("")).await;
    let counts = async || {
        let role = phalanx.json("get role reader -n shop -o json").await;
        let binding = phalanx.json("get rolebinding readers -n shop -o json").await;
        [&role["rules"], &binding["subjects"]].map(|list| list.as_array().map_or(0, Vec::len))
    };
    assert_eq!(counts().await, [1, 1]);

    phalanx.file("rights.yaml", &RIGHTS.replace("[get]", "[list]").replace("ann", "bob"));
    let changed = phalanx.run("auth reconcile -f rights.yaml").await;
    assert!(changed.code == 0 && changed.err.contains("\tmissing subjects added:\n\t\t{Kind:User"), "{}", changed.err);
    assert_eq!(counts().await, [2, 2]);
    assert_eq!(phalanx.run("auth reconcile -f rights.yaml").await.err, "", "there is nothing left to do");
    phalanx.says("auth reconcile -f rights.yaml --remove-extra-permissions --remove-extra-subjects", &said("")).await;
    assert_eq!(counts().await, [1, 1]);
    let added = "rolebinding.rbac.authorization.k8s.io/readers subjects updated\n";
    phalanx.says("set subject rolebinding/readers -n shop --serviceaccount shop:robot", added).await;
    assert_eq!(counts().await, [1, 2]);
    // Changing the role requires recreating the binding. If that fails, the old binding is kept.
    let broken = RIGHTS.replace("[get]", "[list]").replace("kind: Role, name", "kind: Pod, name");
    phalanx.file("rights.yaml", &broken);
    phalanx.fails("auth reconcile -f rights.yaml", "roleRef.kind").await;
    assert_eq!(counts().await, [1, 2]);
    phalanx.file("rights.yaml", CONFIG_MAP);
    phalanx.fails("auth reconcile -f rights.yaml", "contains no object to reconcile").await;
    phalanx.fails("auth reconcile", "no manifest to reconcile").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_info_shows_address_and_diagnostics() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("web.yaml", DEPLOYMENT);
    phalanx.ok("apply -f web.yaml").await;
    let info = phalanx.ok("cluster-info").await;
    assert!(
        info.starts_with(&format!("Kubernetes control plane is running at https://{}\n", server.address)),
        "{info}"
    );

    let info = phalanx.json("cluster-info -o json").await;
    assert_eq!(info[0]["url"], format!("https://{}", server.address));
    phalanx.fails("cluster-info --context nope", "has no context \"nope\"; available: ").await;

    phalanx.says("cluster-info dump --output-directory state", "Cluster info dumped to state\n").await;
    let read = |file: &str| std::fs::read_to_string(phalanx.dir.join("state").join(file)).unwrap();
    assert!(read("default/deployments.json").contains("\"name\": \"web\""));
    assert!(read("nodes.json").contains("\"kind\": \"NodeList\""));
    let yaml = phalanx.ok("cluster-info dump --namespaces default -o yaml").await;
    assert!(yaml.starts_with("---\n") && yaml.contains("kind: DeploymentList\n"), "{yaml}");
    phalanx.fails("cluster-info dump -o wide", "dump supports only -o json and -o yaml").await;

    let changed = phalanx.ok("config set-context --current --namespace kube-system").await;
    assert!(changed.starts_with("Context \"") && changed.ends_with("\" modified.\n"), "{changed}");
    assert!(phalanx.ok("config get-contexts").await.contains("kube-system"));
    phalanx.says("create configmap there", "configmap/there created\n").await;
    phalanx.ok("get configmap there -n kube-system").await;
    phalanx.fails("config use-context nope", "no context exists with the name: \"nope\"").await;
    phalanx.says("config set-credentials robot --token x", "User \"robot\" set.\n").await;
    assert!(phalanx.ok("config delete-user robot").await.starts_with("deleted user robot from "));
    phalanx.ok("get configmap there").await;

    // Several kubeconfig files are merged, and each change goes to the file that defines the entry.
    let with = |line: &str| {
        let mut command = phalanx.command(line);
        command.env("KUBECONFIG", format!("missing:mine:{}", phalanx.config.display()));
        command
    };
    phalanx.file("mine", "contexts: [{name: mine, context: {cluster: none, user: none}}]\n");
    for (line, expected) in [
        ("get configmap there -o name", "configmap/there\n"),
        ("config use-context mine", "Switched to context \"mine\".\n"),
        ("config current-context", "mine\n"),
    ] {
        let output = with(line).output().await.unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{line}: {said}");
    }
    assert!(!phalanx.dir.join("missing").exists());
    assert!(!phalanx.ok("config current-context").await.contains("mine"), "the other file has its own");
    server.end().await;
}

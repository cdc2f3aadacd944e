//! The kubectl behavior that users and scripts rely on: what is rejected, what continues after an error, and what is
//! printed.

use super::*;

/// A typical role written for kubectl, which needs no more permissions than these.
const SHELLS: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: shells}
rules:
- {apiGroups: [''], resources: [pods], verbs: [get]}
- {apiGroups: [''], resources: [pods/exec], verbs: [create]}
";

const REVIEW: &str = "
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec: {resourceAttributes: {verb: create, resource: pods, subresource: exec, namespace: default}}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_with_misspelled_field_loses_no_data() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("cm.yaml", CONFIG_MAP);
    phalanx.ok("apply -f cm.yaml").await;
    let edit = async |editor: &str| {
        let output = phalanx.command("edit cm/cm1").env("KUBE_EDITOR", editor).output().await.unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        Said { code: output.status.code().unwrap(), out, err }
    };
    let said = edit("sed -i s/^data:/dota:/").await;
    assert_eq!((said.code, said.out.as_str()), (1, ""), "{}", said.err);
    let why = "The ConfigMap \"cm1\" is invalid: unknown field \"dota\"\n";
    assert!(said.err.starts_with(why), "{}", said.err);
    assert!(said.err.ends_with("\nerror: edit cancelled, no valid changes were saved\n"), "{}", said.err);
    let (_, copy) = said.err.split_once("has been stored to \"").unwrap();
    let copy = copy.split('"').next().unwrap();
    let kept = std::fs::read_to_string(copy).unwrap();
    std::fs::remove_file(copy).unwrap();
    assert!(kept.contains(&format!("\n# {why}")) && kept.contains("\ndota:\n  a: b\n"), "{kept}");
    assert_eq!(phalanx.json("get cm/cm1 -o json").await["data"], json!({"a": "b"}));

    // The edit succeeds if the user fixes the error when the editor reopens.
    let wrong = "sed -i -e s/^data:/dota:/ -e s/a:.b$/a:\\ c/ \"$0\"";
    let mends = format!("sh -c 'if grep -q ^dota: \"$0\"; then sed -i s/^dota:/data:/ \"$0\"; else {wrong}; fi'");
    let said = edit(&mends).await;
    assert_eq!((said.code, said.out.as_str()), (0, "configmap/cm1 edited\n"), "{}", said.err);
    assert_eq!(phalanx.json("get cm/cm1 -o json").await["data"], json!({"a": "c"}));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_output_omits_namespace() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("web.yaml", DEPLOYMENT);
    phalanx.ok("apply -f web.yaml").await;
    phalanx.ok("create namespace shop").await;
    for line in [
        "run p --image i --port 80 --expose",
        "expose deploy/web",
        "autoscale deploy/web --max 3",
        "create deployment d --image i",
        "create cm made --from-literal a=b",
    ] {
        let made = phalanx.ok(&format!("{line} --dry-run=client -o yaml")).await;
        assert!(!made.contains("namespace"), "{line}: {made}");
        let placed = phalanx.ok(&format!("{line} --dry-run=client -o yaml -n default")).await;
        assert!(placed.contains("\n  namespace: default\n"), "{line}: {placed}");
        phalanx.file("made.yaml", &made);
    }
    phalanx.says("apply -n shop -f made.yaml", "configmap/made created\n").await;
    phalanx.ok("get cm made -n shop").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_container_pod_has_default_container() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    server.node_and_pod().await;
    let containers = ["a", "b"].map(|name| json!({"name": name, "image": "i"}));
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "two"},
        "spec": {"nodeName": "n1", "containers": containers}});
    phalanx.file("two.json", &pod.to_string());
    phalanx.ok("create -f two.json").await;
    phalanx.ok("debug p1 --image busybox -c look").await;
    let chosen = "Defaulted container \"a\" out of: a, b\n";
    for (line, told) in [
        ("exec two -- greet 0", chosen),
        ("exec two -q -- greet 0", ""),
        ("exec two -c b -- greet 0", ""),
        ("exec p1 -- greet 0", "Defaulted container \"c\" out of: c, look (ephem)\n"),
    ] {
        let said = phalanx.run(line).await;
        assert_eq!((said.code, said.out.as_str(), said.err.as_str()), (0, "greet 0\n", told), "{line}");
    }
    // The fake pod returns neither a terminal nor an archive. Check only that the chosen container is reported once.
    for line in ["attach two", "cp two:/srv there", "logs two"] {
        let said = phalanx.run(line).await;
        assert_eq!(said.err.matches(chosen).count(), 1, "{line}: {}", said.err);
    }
    phalanx.fails("exec two -c x -- greet 0", "container x is not in pod two; available: a, b").await;
    phalanx.ok("annotate pod two kubectl.kubernetes.io/default-container=b").await;
    assert_eq!(phalanx.run("exec two -- greet 0").await.err, "");
    phalanx.says("logs two", "n1 two b None\n").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_needs_only_create_permission() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    server.node_and_pod().await;
    phalanx.file("role.yaml", SHELLS);
    phalanx.ok("create -f role.yaml").await;
    phalanx.ok("create rolebinding shells --role shells --user bob").await;
    phalanx.file("review.yaml", REVIEW);
    let known =
        async { while phalanx.json("create -f review.yaml -o json --as bob").await["status"]["allowed"] != true {} };
    tokio::time::timeout(WAIT, known).await.expect("his role counts");
    let asked = "selfsubjectaccessreview.authorization.k8s.io/<unknown> created\n";
    phalanx.says("create -f review.yaml --as bob", asked).await;
    phalanx.says("exec p1 --as bob -- greet 0", "greet 0\n").await;
    phalanx.fails("attach p1 --as bob", "cannot create resource \"pods/attach\"").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flat_kubeconfig_needs_no_other_file() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("ca.crt", server.authority.cert_pem());
    phalanx.file("mine", "clusters: [{name: mine, cluster: {server: 'https://h:1', certificate-authority: ca.crt}}]\n");
    let view = async |flags: &str| {
        let mut command = phalanx.command(&format!("config view {flags}"));
        command.env("KUBECONFIG", format!("mine:{}", phalanx.config.display()));
        String::from_utf8(command.output().await.unwrap().stdout).unwrap()
    };
    for flags in ["--flatten", "--minify --flatten"] {
        let flat = view(flags).await;
        assert!(!flat.contains("OMITTED") && !flat.contains("ca.crt"), "{flags}: {flat}");
        phalanx.file("merged", &flat);
        phalanx.says("get ns default -o name --kubeconfig merged", "namespace/default\n").await;
    }
    let shown = view("").await;
    assert!(shown.contains("client-key-data: DATA+OMITTED") && shown.contains("/ca.crt"), "{shown}");
    phalanx.file("lost", &view("--raw").await.replace("client-key-data: ", "client-key: /nowhere/eve.key\n    x: "));
    phalanx.fails("get pods --kubeconfig lost", "unable to read client-key /nowhere/eve.key for ").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_object_does_not_stop_processing_of_others() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("web.yaml", DEPLOYMENT);
    phalanx.ok("apply -f web.yaml").await;
    for (line, done) in [
        ("scale deploy/nope deploy/web --replicas=0", "deployment.apps/web scaled\n"),
        ("wait deploy/nope deploy/web --for=jsonpath={.spec.replicas}=0", "deployment.apps/web condition met\n"),
        ("rollout restart deploy/nope deploy/web", "deployment.apps/web restarted\n"),
        ("rollout pause deploy/nope deploy/web", "deployment.apps/web paused\n"),
        ("expose deploy/nope deploy/web", "service/web exposed\n"),
        ("autoscale deploy/nope deploy/web --max 3", "horizontalpodautoscaler.autoscaling/web autoscaled\n"),
        ("label deploy/nope deploy/web a=b", "deployment.apps/web labeled\n"),
        ("get deploy/nope deploy/web -o name", "deployment.apps/web\n"),
        // Reviews cannot be listed.
        ("get tokenreviews,deploy -o name", "deployment.apps/web\n"),
        ("annotate tokenreviews,deploy --all a=b", "deployment.apps/web annotated\n"),
        ("delete deploy/nope deploy/web", "deployment.apps \"web\" deleted from default namespace\n"),
    ] {
        let said = phalanx.run(line).await;
        assert_eq!((said.code, said.out.as_str()), (1, done), "{line}: {}", said.err);
        let is_error = |line: &&str| line.starts_with("error: ") || line.starts_with("Error from server (");
        assert_eq!(said.err.lines().filter(is_error).count(), 1, "{line}: {}", said.err);
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_for_scripts_matches_kubectl() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.ok("create cm one").await;
    phalanx.ok("create cm two").await;
    phalanx.ok("label cm one a=b").await;
    phalanx.says("label cm one --list", "a=b\n").await;
    phalanx.says("label cm two --list", "").await;
    phalanx.says("label cm one two --list", "# configmap/one\na=b\n# configmap/two\n").await;
    phalanx.says("get configmaps.v1. one -o name", "configmap/one\n").await;
    let rows = phalanx.ok("get cm/one ns/default --no-headers").await;
    assert!(rows.lines().count() == 2 && rows.lines().all(|row| !row.is_empty()), "{rows}");
    phalanx.says("wait cm/nope --for=delete", "").await;
    phalanx.fails("events --types=Foo", "valid --types are Normal or Warning").await;
    for (line, out, err) in [
        ("label cm one nope-", "configmap/one not labeled\n", "label \"nope\" not found.\n"),
        ("apply view-last-applied cm/one", "", "Warning: no last-applied-configuration annotation found"),
        ("auth can-i get nope", "yes\n", "Warning: the server doesn't have a resource type \"nope\""),
    ] {
        let said = phalanx.run(line).await;
        assert_eq!((said.code, said.out.as_str()), (0, out), "{line}: {}", said.err);
        assert!(said.err.contains(err), "{line}: {}", said.err);
    }
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"}, "type": "Normal", "reason": "Made",
        "message": "It is there", "reportingComponent": "test",
        "involvedObject": {"apiVersion": "v1", "kind": "ConfigMap", "namespace": "default", "name": "one"}});
    phalanx.file("event.json", &event.to_string());
    phalanx.ok("create -f event.json").await;
    let event = phalanx.json("events --types normal -o json").await["items"][0].take();
    assert_eq!((&event["apiVersion"], &event["kind"]), (&json!("v1"), &json!("Event")));
    phalanx.says("events -o jsonpath={.items[*].reason}", "Made").await;
    server.end().await;
}

//! The image commands: pulling from a third-party registry, and recovering after a command is killed.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oci_client::Reference;
use oci_client::client::{Client, ClientConfig, ClientProtocol, Config, ImageLayer};
use oci_client::secrets::RegistryAuth;
use phalanx_test_support::skip;
use serde_json::{Value, json};

const PHALANX: &str = env!("CARGO_BIN_EXE_phalanx");
/// The timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A process that is killed on drop.
struct Ends(Child);

impl Drop for Ends {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn command(store: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(PHALANX);
    command.arg("image").args(args).arg("--store").arg(store);
    // Without root, the command would leave the files of its user namespace in the home directory.
    command.env("PHALANX_DIR", concat!(env!("CARGO_TARGET_TMPDIR"), "/images"));
    command
}

fn run(store: &Path, args: &[&str]) -> Output {
    command(store, args).output().expect("run")
}

#[track_caller]
fn must(store: &Path, args: &[&str]) -> String {
    let output = run(store, args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes)))
}

/// Writes a `docker save` archive with the single image `web:1`.
fn save(archive: &Path, layer: &[u8]) {
    let mut tar = tar::Builder::new(std::fs::File::create(archive).expect("writable"));
    let mut put = |path: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, path, bytes).expect("writable");
    };
    put("manifest.json", json!([{"Config": "c", "RepoTags": ["web:1"], "Layers": ["l"]}]).to_string().as_bytes());
    put("c", &config(layer));
    put("l", layer);
    tar.into_inner().and_then(|mut file| file.flush()).expect("writable");
}

/// Returns a layer with `files` files of `bytes` bytes each.
fn layer(files: usize, bytes: usize) -> Vec<u8> {
    let mut tar = tar::Builder::new(vec![]);
    for n in 0..files {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o644);
        header.set_size(bytes as u64);
        let content = vec![n as u8; bytes];
        tar.append_data(&mut header, format!("dir{}/file{n}", n % 100), &content[..]).expect("memory");
    }
    tar.into_inner().expect("memory")
}

fn config(layer: &[u8]) -> Vec<u8> {
    let machine = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = json!({"type": "layers", "diff_ids": [digest(layer)]});
    json!({"architecture": machine, "os": "linux", "config": {"Cmd": ["/run"]}, "rootfs": rootfs}).to_string().into()
}

/// Starts Debian's `docker-registry` on a free port. Returns `None` if it is not installed.
fn registry(dir: &Path) -> Option<(Ends, String)> {
    let file = dir.join("registry.yml");
    let storage = json!({"filesystem": {"rootdirectory": dir.join("registry")}});
    let text = json!({"version": 0.1, "log": {"accesslog": {"disabled": true}}, "storage": storage,
        "http": {"addr": "127.0.0.1:0"}});
    std::fs::write(&file, text.to_string()).expect("writable");
    let started = Command::new("docker-registry").arg("serve").arg(&file).stderr(Stdio::piped()).spawn();
    let Ok(mut process) = started else {
        skip("docker-registry on the PATH");
        return None;
    };
    let said = BufReader::new(process.stderr.take().expect("piped"));
    let process = Ends(process);
    let mut lines = said.lines().map_while(Result::ok);
    let address = lines.find_map(|line| {
        let (_, after) = line.split_once("listening on ")?;
        Some(after.split(['"', ',', ' ']).next()?.to_owned())
    });
    // Drain the output so that the registry never blocks on it.
    std::thread::spawn(move || lines.for_each(drop));
    Some((process, address.expect("an address")))
}

#[tokio::test]
async fn an_image_comes_from_debians_registry() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some((_registry, address)) = registry(dir.path()) else { return };
    let _ = phalanx_sys::tls::provider().install_default();
    let client = Client::new(ClientConfig { protocol: ClientProtocol::Http, ..ClientConfig::default() });
    let layer = layer(10, 1_000);
    let config = Config::oci_v1(config(&layer), None);
    let name = format!("{address}/team/web:1");
    let reference: Reference = name.parse().expect("a name");
    let layers = [ImageLayer::oci_v1(layer, None)];
    client.push(&reference, &layers, config, &RegistryAuth::Anonymous, None).await.expect("pushed");

    let store = dir.path().join("store");
    assert_eq!(must(&store, &["pull", &name]), format!("{name} pulled\n"));
    let found: Value = serde_json::from_str(&must(&store, &["inspect", &name])).expect("JSON");
    assert_eq!((&found["unpackedBytes"], &found["config"]["config"]["Cmd"]), (&json!(10_000), &json!(["/run"])));
    assert!(must(&store, &["ls"]).contains("10.0 kB"));
    // Pull again, by tag and by digest.
    must(&store, &["pull", &name, &format!("{address}/team/web@{}", found["digest"].as_str().expect("text"))]);
    let missing = run(&store, &["pull", &format!("{address}/team/none")]);
    let said = String::from_utf8_lossy(&missing.stderr).into_owned();
    assert_eq!(missing.status.code(), Some(1));
    assert!(said.contains("no such image") && said.lines().count() == 1, "{said}");
    must(&store, &["rm", &found["digest"].as_str().expect("text")[..20]]);
    assert_eq!(entries(&store.join("layers")), 0);
}

fn entries(dir: &Path) -> usize {
    std::fs::read_dir(dir).map_or(0, |entries| entries.count())
}

/// Loads the image `web:1` and kills the loader as soon as `seen` returns true. The loader is paused during each check,
/// so it dies in the observed state. If it finishes first, the load is retried.
fn kill_when(store: &Path, archive: &Path, seen: impl Fn() -> bool) {
    let start = Instant::now();
    loop {
        let mut load = command(store, &["load"]);
        load.arg(archive).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = Ends(load.spawn().expect("run"));
        let pid = Pid::from_raw(process.0.id().cast_signed());
        while process.0.try_wait().expect("ours").is_none() {
            kill(pid, Signal::SIGSTOP).expect("ours");
            if seen() {
                // SIGKILL.
                process.0.kill().expect("ours");
                if process.0.wait().expect("ours").success() {
                    break;
                }
                return;
            }
            kill(pid, Signal::SIGCONT).expect("ours");
            assert!(start.elapsed() < TIMEOUT, "never seen");
            std::thread::sleep(Duration::from_micros(200));
        }
        must(store, &["rm", "web:1"]);
    }
}

#[test]
fn killed_image_load_leaves_no_corrupt_or_stale_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, archive) = (dir.path().join("store"), dir.path().join("web.tar"));
    let layer = layer(8_000, 4_000);
    save(&archive, &layer);
    must(&store, &["ls"]);

    // Killed while reading: no image exists, and the next command removes the leftovers.
    kill_when(&store, &archive, || entries(&store.join("incoming")) > 0);
    assert_eq!(must(&store, &["ls", "-o", "name"]), "");
    assert_eq!(entries(&store.join("incoming")), 0);

    // Killed while unpacking: the image is tagged, and its layer is unpacked on demand.
    let unpacking: PathBuf = store.join("layers").join(digest(&layer).trim_start_matches("sha256:"));
    kill_when(&store, &archive, || entries(&unpacking) > 10);
    let inspect = || -> Value { serde_json::from_str(&must(&store, &["inspect", "web:1"])).expect("JSON") };
    assert_eq!(inspect()["unpackedBytes"], Value::Null);
    must(&store, &["load", archive.to_str().expect("UTF-8")]);
    assert_eq!(inspect()["unpackedBytes"], 8_000 * 4_000);
    assert_eq!(entries(&unpacking), 100);

    // A partly unpacked layer is also removed together with the image.
    must(&store, &["rm", "web:1"]);
    kill_when(&store, &archive, || entries(&unpacking) > 10);
    must(&store, &["rm", "web:1"]);
    for left in ["blobs/sha256", "layers", "incoming", "uses"] {
        assert_eq!(entries(&store.join(left)), 0, "{left}");
    }
}

#[test]
fn image_scan_lists_vulnerabilities_and_fails_on_threshold() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = dir.path().join("store");
    let mut tar = tar::Builder::new(vec![]);
    for (path, text) in [
        ("etc/os-release", "ID=debian\nVERSION_ID=\"12\"\n"),
        ("var/lib/dpkg/status", "Package: libssl3\nStatus: install ok installed\nSource: openssl\nVersion: 3.0.9-1\n"),
    ] {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, path, text.as_bytes()).expect("memory");
    }
    let archive = dir.path().join("web.tar");
    save(&archive, &tar.into_inner().expect("memory"));
    must(&store, &["load", archive.to_str().expect("UTF-8")]);
    assert!(must(&store, &["scan", "web:1"]).contains("libssl3   3.0.9-1   Debian:12   var/lib/dpkg/status"));
    let db = dir.path().join("osv");
    std::fs::create_dir(&db).expect("writable");
    let record = json!({"id": "CVE-2024-1", "database_specific": {"severity": "HIGH"}, "affected": [{"package":
        {"ecosystem": "Debian:12", "name": "openssl"},
        "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": "3.0.13-1"}]}]}]});
    std::fs::write(db.join("CVE-2024-1.json"), record.to_string()).expect("writable");
    let db = db.to_str().expect("UTF-8");
    let found = must(&store, &["scan", "web:1", "--db", db, "--save", "--fail-on", "critical"]);
    assert!(found.contains("CVE-2024-1      high       libssl3 3.0.9-1   3.0.13-1"), "{found}");
    assert_eq!(entries(&store.join("reports")), 1);
    let failed = run(&store, &["scan", "web:1", "--db", db, "--fail-on", "high", "-o", "name"]);
    assert_eq!((failed.status.code(), &*failed.stdout), (Some(1), &b"CVE-2024-1\n"[..]));
    assert!(String::from_utf8_lossy(&failed.stderr).contains("1 vulnerability is of severity high or worse"));
}

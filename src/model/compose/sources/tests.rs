//! Adding or forgetting `--mount-source` leaves data where it is.

use tempfile::{TempDir, tempdir};

use super::*;
use crate::{Converted, Error, Options, Variables, convert_with};

fn convert(dir: &TempDir, volumes: &str, are_mounted: bool, live: &[Value]) -> Result<Converted, Error> {
    let text = format!("name: shop\nservices: {{web: {{image: a, restart: always, volumes: [{volumes}]}}}}");
    let options = Options { sources: Sources { are_mounted, live: live.to_vec() }, ..Options::default() };
    convert_with(&[("compose.yaml".to_owned(), text)], dir.path(), &Variables::new(), &options)
}

fn fill(dir: &TempDir, bytes: usize) {
    std::fs::create_dir_all(dir.path().join("src")).unwrap();
    std::fs::write(dir.path().join("src/file"), vec![b'a'; bytes]).unwrap();
}

#[test]
fn source_of_any_size_is_mounted_without_making_the_service_stateful() {
    let dir = tempdir().unwrap();
    fill(&dir, 1_100_000);
    assert!(convert(&dir, "./src:/app", false, &[]).unwrap_err().message.contains("--mount-source"));

    let mounted = convert(&dir, "./src/../src:/app, ./src/file:/file:ro", true, &[]).unwrap();
    let workload = mounted.object("Deployment", "web");
    assert_eq!(
        volume_at(workload, "web", &json!("/app")).unwrap()["hostPath"],
        json!({"path": dir.path().join("src")})
    );
    assert_eq!(workload["spec"]["strategy"], json!({"type": "Recreate"}));

    let read_only = items(&mounted.container()["volumeMounts"]).map(|mount| mount["readOnly"] == true);
    assert_eq!(Vec::from_iter(read_only), [false, true]);
}

#[test]
fn neither_new_files_nor_the_flag_change_a_directory_that_started_empty() {
    for was_mounted in [false, true] {
        let dir = tempdir().unwrap();
        let first = convert(&dir, "./src:/data", was_mounted, &[]).unwrap();
        assert_eq!(is_mounted_by(first.object("StatefulSet", "web")), was_mounted);

        fill(&dir, 1_100_000);
        for flag in [false, true] {
            assert_eq!(convert(&dir, "./src:/data", flag, &first.objects).unwrap().objects, first.objects);
        }
    }
}

#[test]
fn a_claim_outlasts_its_workload_but_does_not_displace_a_running_copy() {
    let dir = tempdir().unwrap();
    let first = convert(&dir, "./src:/data", false, &[]).unwrap();
    let mut left: Vec<Value> = first.objects.iter().filter(|of| live::is_volume(of)).cloned().collect();
    fill(&dir, 1);
    assert_eq!(convert(&dir, "./src:/data", true, &left).unwrap().objects, first.objects);

    let copied = convert(&dir, "./src:/data", false, &[]).unwrap();
    left.push(copied.last().clone());
    assert_eq!(convert(&dir, "./src:/data", false, &left).unwrap().objects, copied.objects);
}

#[test]
fn another_project_does_not_turn_mounting_on() {
    let dir = tempdir().unwrap();
    let mut other = convert(&dir, "./src:/app", true, &[]).unwrap().last().clone();
    other["metadata"]["labels"][crate::PROJECT] = "other".into();

    assert!(!is_mounted_by(convert(&dir, "./src:/app", false, &[other]).unwrap().last()));
}

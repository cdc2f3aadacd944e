use super::*;
use futures::StreamExt;
use phalanx_runtime::container_log::{LogFile, Rotation};
use serde_json::json;

struct Pod {
    dir: tempfile::TempDir,
    layout: Layout,
    watcher: Arc<Watcher>,
}

impl Pod {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        std::fs::create_dir_all(layout.pods()).unwrap();
        std::fs::create_dir_all(layout.pod_logs("d", "web", "u").join("c")).unwrap();
        Self { dir, layout, watcher: Arc::default() }
    }

    fn path(&self, attempt: u32) -> PathBuf {
        self.layout.pod_logs("d", "web", "u").join("c").join(format!("{attempt}.log"))
    }

    fn log(&self, attempt: u32, bytes_max: u64) -> LogFile {
        LogFile::open(&self.path(attempt), Rotation { file_bytes_max: bytes_max, files_max: 5 })
    }

    fn state(&self, state: serde_json::Value, last: serde_json::Value, restarts: u32) {
        let status = json!({"containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
            "restartCount": restarts, "state": state, "lastState": last, "containerID": format!("process://u_c_{restarts}")}]});
        self.layout.write_status("u", &serde_json::from_value(status).unwrap());
    }

    fn running(&self, attempt: u32) {
        self.state(json!({"running": {}}), json!({}), attempt);
    }

    fn ended(&self, attempt: u32) {
        let id = format!("process://u_c_{attempt}");
        self.state(json!({"terminated": {"exitCode": 0, "containerID": id}}), json!({}), attempt);
    }

    fn open(&self, request: LogRequest) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, LogError> {
        open(&self.layout, &self.watcher, "d", "web", "u", "c".into(), request)
    }

    async fn text(&self, request: LogRequest) -> String {
        let mut stream = Box::pin(self.open(request).unwrap());
        let mut text = Vec::new();
        while let Some(chunk) = stream.next().await {
            text.extend_from_slice(&chunk.unwrap());
        }
        String::from_utf8(text).unwrap()
    }
}

fn record(second: u32, tag: &str, text: &str) -> Vec<u8> {
    format!("2026-11-23T10:00:{second:02}.000000000Z stdout {tag} {text}\n").into_bytes()
}

fn numbers(text: &str) -> Vec<u32> {
    text.lines().map(|line| line.parse().unwrap()).collect()
}

#[tokio::test]
async fn partial_records_are_one_line_and_options_apply() {
    let pod = Pod::new();
    pod.running(0);
    let mut log = pod.log(0, 1 << 20);
    for (second, tag, text) in [(1, "F", "one"), (2, "P", "tw"), (2, "F", "o"), (3, "F", "three")] {
        log.write(&record(second, tag, text));
    }
    log.write(b"torn\n");
    let ask = LogRequest::default;
    assert_eq!(pod.text(ask()).await, "one\ntwo\nthree\n");
    assert_eq!(pod.text(LogRequest { limit_bytes: Some(5), ..ask() }).await, "one\nt");
    let since = Some("2026-11-23T10:00:02Z".parse().unwrap());
    assert_eq!(pod.text(LogRequest { since, ..ask() }).await, "two\nthree\n");
    let stamped = pod.text(LogRequest { timestamps: true, ..ask() }).await;
    assert_eq!(stamped.lines().nth(1), Some("2026-11-23T10:00:02.000000000Z two"));
}

#[tokio::test]
async fn tail_reaches_back_across_rotation() {
    let pod = Pod::new();
    pod.ended(0);
    let mut log = pod.log(0, 1000);
    for number in 0..60 {
        log.write(&record(number, "F", &number.to_string()));
    }
    assert!(rotated(&pod.path(0)).len() >= 2);
    container_log::compress(&pod.path(0)).unwrap();
    for lines in [0, 1, 5, 30, 59, 60, 1000] {
        let text = pod.text(LogRequest { tail_lines: Some(lines.into()), ..LogRequest::default() }).await;
        let expected: Vec<u32> = (60 - lines.min(60)..60).collect();
        assert_eq!(numbers(&text), expected, "--tail={lines}");
    }
}

#[tokio::test]
async fn tail_stops_at_current_end_unless_following() {
    for (follow, expected) in [(false, "one\n"), (true, "one\ntwo\n")] {
        let (to, mut from) = mpsc::channel(1);
        let mut out = Output::new(to, LogRequest { tail_lines: Some(1), follow, ..LogRequest::default() });
        // The second record was written after the start of the last line was determined.
        let taken = out.take(&[record(1, "F", "one"), record(2, "F", "two")].concat()).await;
        assert_eq!(taken.is_ok(), follow);
        assert_eq!(from.recv().await.unwrap().unwrap(), expected);
    }
}

#[tokio::test]
async fn following_misses_no_line_across_rotations_and_ends_with_the_run() {
    let pod = Pod::new();
    pod.running(0);
    let mut log = pod.log(0, 20_000);
    log.write(&record(0, "F", "0"));
    let mut stream = Box::pin(pod.open(LogRequest { follow: true, ..LogRequest::default() }).unwrap());
    let mut text = String::new();
    let mut written = 0;
    for _ in 0..20 {
        for _ in 0..200 {
            written += 1;
            log.write(&record(written % 60, "F", &written.to_string()));
        }
        container_log::compress(&pod.path(0)).unwrap();
        // The reader keeps up within the files that are kept; it is woken by every batch.
        while text.lines().last() != Some(&written.to_string()) {
            text.push_str(std::str::from_utf8(&stream.next().await.unwrap().unwrap()).unwrap());
        }
    }
    log.write(&record(1, "F", "4001"));
    pod.ended(0);
    while let Some(chunk) = stream.next().await {
        text.push_str(std::str::from_utf8(&chunk.unwrap()).unwrap());
    }
    assert_eq!(numbers(&text), (0..=4001).collect::<Vec<_>>());
}

/// Tokio's paused clock advances only when all tasks wait, so followers have then read everything and set their watch.
async fn until_idle() {
    tokio::time::sleep(Duration::from_millis(10 * FOLLOW_MS)).await;
}

fn follow(pod: &Pod) -> futures::stream::BoxStream<'static, Bytes> {
    pod.open(LogRequest { follow: true, ..LogRequest::default() }).unwrap().map(Result::unwrap).boxed()
}

#[tokio::test(start_paused = true)]
async fn idle_followers_wake_for_a_new_file_a_line_and_a_rotation() {
    let pod = Pod::new();
    pod.running(0);
    let mut followers = vec![follow(&pod), follow(&pod), follow(&pod)];
    until_idle().await;

    // Each file has room for two records.
    let mut log = pod.log(0, 100);
    for number in 0..6 {
        log.write(&record(0, "F", &number.to_string()));
        for follower in &mut followers {
            assert_eq!(follower.next().await.unwrap(), format!("{number}\n"));
        }
        until_idle().await;

        // Whichever follower reads the events may leave.
        if followers.len() > 1 {
            drop(followers.remove(0));
        }
    }
    assert_eq!(rotated(&pod.path(0)).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_idle_follower_ends_with_the_run_the_pod_or_the_agent() {
    let ends: [fn(&mut Pod); 4] = [
        |pod| pod.ended(0),
        |pod| pod.running(1),
        |pod| {
            pod.layout.remove_pod("d", "web", "u");
            pod.layout.remove_status("u");
        },
        |pod| pod.layout = Layout::new(pod.dir.path().to_owned()),
    ];
    for end in ends {
        for last_line in [None, Some("last\n")] {
            let mut pod = Pod::new();
            pod.running(0);
            let mut log = pod.log(0, 1 << 20);
            let follower = follow(&pod);
            until_idle().await;

            if last_line.is_some() {
                log.write(&record(0, "F", "last"));
            }
            end(&mut pod);
            assert_eq!(follower.collect::<Vec<_>>().await, Vec::from_iter(last_line));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_whose_directory_cannot_be_watched_is_polled() {
    let pod = Pod::new();
    pod.running(0);
    let mut follower = follow(&pod);
    until_idle().await;

    let dir = pod.path(0).parent().unwrap().to_owned();
    std::fs::remove_dir(&dir).unwrap();
    until_idle().await;

    std::fs::create_dir(&dir).unwrap();
    pod.log(0, 1 << 20).write(&record(0, "F", "one"));
    assert_eq!(follower.next().await.unwrap(), "one\n");
}

#[tokio::test]
async fn log_run_is_selected_as_in_kubelet() {
    let pod = Pod::new();
    for attempt in 0..3 {
        pod.log(attempt, 1 << 20).write(&record(0, "F", &attempt.to_string()));
    }
    let previous = || LogRequest { previous: true, ..LogRequest::default() };
    let ended =
        |attempt: u32| json!({"terminated": {"exitCode": 1, "containerID": format!("process://u_c_{attempt}")}});
    pod.state(json!({"running": {}}), ended(1), 2);
    assert_eq!(pod.text(LogRequest::default()).await, "2\n");
    assert_eq!(pod.text(previous()).await, "1\n");
    pod.state(json!({"waiting": {"reason": "CrashLoopBackOff"}}), ended(2), 2);
    assert_eq!(pod.text(LogRequest::default()).await, "2\n");
    assert_eq!(pod.text(previous()).await, "2\n");
    pod.state(json!({"waiting": {"reason": "CreateContainerConfigError"}}), json!({}), 0);
    assert_eq!(
        pod.open(LogRequest::default()).err().unwrap().to_string(),
        "container \"c\" in pod \"web\" is waiting to start: CreateContainerConfigError"
    );
    pod.state(json!({"waiting": {"reason": "ErrImagePull"}}), json!({}), 0);
    let why = pod.open(LogRequest::default()).err().unwrap().to_string();
    assert!(why.ends_with("is waiting to start: image can't be pulled"), "{why}");
    assert_eq!(
        pod.open(previous()).err().unwrap().to_string(),
        "previous terminated container \"c\" in pod \"web\" not found"
    );
    drop(pod.dir);
}

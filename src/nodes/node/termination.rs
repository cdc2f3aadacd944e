//! Reads a container's termination message: the end of its `terminationMessagePath` file, or of its log.
//!
//! The container controls these files, so only the end is read, and only from a regular file.
use std::fs::OpenOptions;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::OFlag;
use phalanx_runtime::container_log::LINE_BYTES_MAX;

/// The kubelet's limit for one termination message.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// The kubelet's limit for all termination messages of a pod.
const POD_MESSAGES_BYTES_MAX: u64 = 12 * 1024;
/// The kubelet's limit for the log excerpt of `FallbackToLogsOnError`.
const LOG_BYTES_MAX: usize = 2048;
const LOG_LINES_MAX: usize = 80;
/// How much of the log to read: the longest possible record, plus enough for either limit.
const LOG_WINDOW_BYTES: u64 = LINE_BYTES_MAX as u64 + 16 * 1024;

/// Reads the termination message of a container whose pod has `containers` containers. `None` if it is empty.
pub fn message(path: &Path, containers: usize) -> Option<String> {
    let share = POD_MESSAGES_BYTES_MAX / u64::try_from(containers.max(1)).unwrap_or(u64::MAX);
    let content = file_end(path, MESSAGE_BYTES_MAX.min(share)).ok()?;
    (!content.is_empty()).then(|| String::from_utf8_lossy(&content).into_owned())
}

/// Returns the end of a CRI-format log as `kubectl logs` shows it. `None` if it is empty.
pub fn log_end(path: &Path) -> Option<String> {
    let log = file_end(path, LOG_WINDOW_BYTES).ok()?;
    let is_cut = log.len() as u64 == LOG_WINDOW_BYTES;
    // The window may begin in the middle of a record, so skip the first line.
    let whole = log.split(|byte| *byte == b'\n').skip(usize::from(is_cut));
    // Each record has a time, a stream and a partial-line flag before its text.
    let records: Vec<(bool, &[u8])> = whole
        .filter_map(|record| {
            let mut fields = record.splitn(4, |byte| *byte == b' ');
            let tag = fields.nth(2)?;
            Some((tag == b"P", fields.next()?))
        })
        .collect();
    let mut text = Vec::new();
    for (goes_on, part) in &records[records.len().saturating_sub(LOG_LINES_MAX)..] {
        text.extend_from_slice(part);
        text.extend((!goes_on).then_some(b'\n'));
    }
    let mut end = &text[text.len().saturating_sub(LOG_BYTES_MAX)..];
    if end.len() < text.len() {
        // Do not start in the middle of a UTF-8 character.
        let cut = end.iter().take(3).take_while(|byte| **byte & 0xc0 == 0x80).count();
        end = &end[cut..];
    }
    (!end.is_empty()).then(|| String::from_utf8_lossy(end).into_owned())
}

/// At most the last `max` bytes of a file.
fn file_end(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let mut file = OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)?;
    let found = file.metadata()?;
    if !found.is_file() {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    file.seek(SeekFrom::Start(found.len().saturating_sub(max)))?;
    let mut end = Vec::new();
    file.take(max).read_to_end(&mut end)?;
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_regular_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("termination-log");
        assert_eq!(message(&path, 1), None);
        std::fs::write(&path, "").unwrap();
        assert_eq!(message(&path, 1), None);
        std::fs::write(&path, format!("{}the end", "x".repeat(100_000))).unwrap();
        for (containers, length) in [(0, 4096), (1, 4096), (3, 4096), (6, 2048)] {
            let content = message(&path, containers).unwrap();
            assert!(content.len() == length && content.ends_with("xthe end"));
        }
        // A huge sparse file is cheap to read.
        std::fs::File::create(&path).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(message(&path, 1).unwrap().len(), 4096);
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", &path).unwrap();
        assert_eq!(message(&path, 1), None);
        std::fs::remove_file(&path).unwrap();
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(message(&path, 1), None);
    }

    #[test]
    fn log_tail_is_last_lines_without_timestamps() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        assert_eq!(log_end(&path), None);
        let line = |number: u32| format!("2026-12-17T16:00:00.000000000Z stdout F {number}\n");
        std::fs::write(&path, (0..1000).map(line).collect::<String>()).unwrap();
        let content = log_end(&path).unwrap();
        assert!(content.starts_with("920\n921\n") && content.ends_with("998\n999\n"), "{content}");
    }

    #[test]
    fn log_tail_is_valid_text_for_any_line_length() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let record = |tag: &str, text: &str| format!("2026-12-17T16:00:00.000000000Z stderr {tag} {text}\n");
        let content = |records: &[String]| {
            std::fs::write(&path, records.concat()).unwrap();
            log_end(&path).unwrap()
        };
        let long = "some words of a line ".repeat(LINE_BYTES_MAX / 21);
        assert_eq!(
            content(&[record("F", &long), record("F", &long)]),
            format!("{long}\n")[long.len() + 1 - LOG_BYTES_MAX..]
        );
        assert_eq!(content(&[record("P", "it goes "), record("P", "on"), record("F", "")]), "it goes on\n");
        assert_eq!(content(&[record("F", "DO"), record("P", "NE")]), "DO\nNE", "without a newline at its end");
        let letters = content(&[record("P", &"\u{20ac}".repeat(2000))]);
        assert_eq!(letters, "\u{20ac}".repeat(LOG_BYTES_MAX / 3));
        std::fs::write(&path, b"2026-12-17T16:00:00.000000000Z stderr F \xff\x00\x7fELF\n").unwrap();
        assert_eq!(log_end(&path).unwrap(), "\u{fffd}\0\u{7f}ELF\n");
    }
}

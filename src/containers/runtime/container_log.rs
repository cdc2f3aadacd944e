//! A container's log on disk, in the CRI log format. Written by the shims and by the task runtime.
//!
//! A line is `<RFC 3339 time with nanoseconds> <stdout|stderr> <P|F> <text>`. Text longer than 16 KiB is split into `P`
//! (partial) records followed by an `F` (full) record. The current file keeps its name. A full file is renamed to
//! `<name>.<sequence>` with an increasing sequence number, so that a reader of the old file knows which file comes
//! next. All rotated files except the newest are compressed.
//!
//! The container never sees a write error. On a full disk, lines are dropped and counted, and the count is logged
//! later.
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use jiff::Timestamp;

/// CRI: longer lines are split.
pub const LINE_BYTES_MAX: usize = 16 * 1024;
/// kubelet's `containerLogMaxSize`.
pub const FILE_BYTES_MAX: u64 = 10 * 1024 * 1024;
/// kubelet's `containerLogMaxFiles`, the one in use included.
pub const FILES_MAX: usize = 5;
/// The suffix of a compressed file.
const COMPRESSED: &str = ".gz";

/// The output stream that a log record comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    /// Returns the stream's name in a record: `stdout` or `stderr`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// The limits on a container's log files.
#[derive(Clone, Copy, Debug)]
pub struct Rotation {
    /// The size at which a new file is started.
    pub file_bytes_max: u64,
    /// How many files are kept, including the current one.
    pub files_max: usize,
}

impl Default for Rotation {
    fn default() -> Self {
        Self { file_bytes_max: FILE_BYTES_MAX, files_max: FILES_MAX }
    }
}

/// Splits the bytes of one stream into records.
#[derive(Debug)]
pub struct Lines {
    stream: Stream,
    /// The incomplete line, always shorter than [`LINE_BYTES_MAX`].
    pending: Vec<u8>,
}

impl Lines {
    /// Creates a splitter whose records name `stream`.
    pub fn new(stream: Stream) -> Self {
        Self { stream, pending: Vec::new() }
    }

    /// Appends the records that `chunk` completes to `out`.
    pub fn push(&mut self, at: &str, mut chunk: &[u8], out: &mut Vec<u8>) {
        while !chunk.is_empty() {
            let room = LINE_BYTES_MAX - self.pending.len();
            match chunk.iter().take(room + 1).position(|byte| *byte == b'\n') {
                Some(end) => {
                    self.record(at, b'F', &chunk[..end], out);
                    chunk = &chunk[end + 1..];
                }
                None if chunk.len() > room => {
                    self.record(at, b'P', &chunk[..room], out);
                    chunk = &chunk[room..];
                }
                None => {
                    self.pending.extend_from_slice(chunk);
                    return;
                }
            }
        }
    }

    /// Flushes at the end of the stream. A last line without a newline becomes a partial record.
    pub fn finish(&mut self, at: &str, out: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.record(at, b'P', &[], out);
        }
    }

    fn record(&mut self, at: &str, tag: u8, rest: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(at.as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.stream.as_str().as_bytes());
        out.extend_from_slice(&[b' ', tag, b' ']);
        out.append(&mut self.pending);
        out.extend_from_slice(rest);
        out.push(b'\n');
    }
}

/// Formats the timestamp of a record.
pub fn record_time(at: Timestamp) -> String {
    format!("{at:.9}")
}

/// The file that records go to.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
    sequence: u64,
    rotation: Rotation,
    /// Records lost since the last one that was written.
    dropped: u64,
    /// The last write ended inside a record.
    torn: bool,
}

impl LogFile {
    /// Opens or creates `path`. If that fails, each write retries it.
    pub fn open(path: &Path, rotation: Rotation) -> Self {
        let mut log = Self {
            path: path.to_owned(),
            file: None,
            bytes: 0,
            sequence: rotated(path).last().map_or(0, |(sequence, _)| *sequence),
            rotation,
            dropped: 0,
            torn: false,
        };
        let _ = log.reopen();
        log
    }

    /// Writes whole records. Never fails and never blocks on a full disk: records that cannot be written are counted.
    pub fn write(&mut self, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        if self.bytes > 0 && self.bytes + records.len() as u64 > self.rotation.file_bytes_max {
            self.rotate();
        }
        let mut notice = Vec::new();
        if self.torn {
            notice.push(b'\n');
        }
        if self.dropped > 0 {
            let text = format!("phalanx: {} log lines could not be written and are lost\n", self.dropped);
            Lines::new(Stream::Stderr).push(&record_time(Timestamp::now()), text.as_bytes(), &mut notice);
        }
        if (notice.is_empty() || self.append(&notice).is_ok()) && self.append(records).is_ok() {
            self.dropped = 0;
            self.torn = false;
        } else {
            self.dropped += records.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.torn = true;
        }
    }

    /// Rotates the file if another writer has filled it. Returns true if so, and that writer must then reopen the file.
    pub fn rotate_if_full(&mut self) -> bool {
        if self.bytes > self.rotation.file_bytes_max {
            self.rotate();
        }
        self.file.is_none()
    }

    /// Records lost since the last successful write.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.file.is_none() {
            self.reopen()?;
        }
        let Some(file) = self.file.as_mut() else {
            return Err(io::ErrorKind::NotFound.into());
        };
        file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<()> {
        let file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        self.bytes = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }

    fn rotate(&mut self) {
        let next = self.sequence + 1;
        if std::fs::rename(&self.path, rotated_name(&self.path, next)).is_err() {
            return; // keep writing to the open file; the next write retries
        }
        self.sequence = next;
        self.file = None;
        self.bytes = 0;
        let kept = rotated(&self.path);
        let surplus = (kept.len() + 1).saturating_sub(self.rotation.files_max);
        for (_, old) in kept.iter().take(surplus) {
            let _ = std::fs::remove_file(old);
        }
    }
}

fn rotated_name(path: &Path, sequence: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{sequence}"));
    name.into()
}

fn with_end(path: &Path, end: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Compresses the rotated files of `path` except the newest, which may still be written or followed. Blocks.
pub fn compress(path: &Path) -> io::Result<()> {
    let mut full = rotated(path);
    full.pop();
    for (_, plain) in full.into_iter().filter(|(_, file)| file.extension().is_none_or(|end| end != "gz")) {
        // Log collectors skip the kubelet's suffix for unfinished files.
        let (whole, begun) = (with_end(&plain, COMPRESSED), with_end(&plain, ".tmp"));
        let mut from = match File::open(&plain) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            from => from?,
        };
        let mut to = GzEncoder::new(File::create(&begun)?, Compression::fast());
        io::copy(&mut from, &mut to)?;
        to.finish()?;
        std::fs::rename(&begun, &whole)?;
        // If the file is gone, it was the oldest and rotation deleted it meanwhile.
        if std::fs::remove_file(&plain).is_err() {
            std::fs::remove_file(&whole)?;
        }
    }
    Ok(())
}

/// Opens a log file for reading. A compressed file is decompressed into memory.
pub fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if path.extension().is_none_or(|end| end != "gz") {
        return Ok(file);
    }
    #[cfg(target_os = "linux")]
    let mut plain = File::from(rustix::fs::memfd_create("log", rustix::fs::MemfdFlags::CLOEXEC)?);
    #[cfg(not(target_os = "linux"))]
    let mut plain = tempfile::tempfile()?;
    io::copy(&mut GzDecoder::new(file), &mut plain)?;
    plain.rewind()?;
    Ok(plain)
}

/// Lists the rotated files of `path` with their sequence numbers, oldest first.
pub fn rotated(path: &Path) -> Vec<(u64, PathBuf)> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return Vec::new();
    };
    let mut found: Vec<(u64, PathBuf)> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let file = entry.file_name();
            let sequence = file.to_str()?.strip_prefix(name)?.strip_prefix('.')?;
            let sequence = sequence.strip_suffix(COMPRESSED).unwrap_or(sequence).parse().ok()?;
            Some((sequence, entry.path()))
        })
        .collect();
    found.sort();
    // A file that is being compressed appears twice.
    found.dedup_by_key(|(sequence, _)| *sequence);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(chunks: &[&[u8]]) -> String {
        let (mut lines, mut out) = (Lines::new(Stream::Stdout), Vec::new());
        for chunk in chunks {
            lines.push("T", chunk, &mut out);
        }
        lines.finish("T", &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_line_is_one_record_however_it_arrives() {
        assert_eq!(text(&[b"one\ntwo\n"]), "T stdout F one\nT stdout F two\n");
        assert_eq!(text(&[b"on", b"e\n\nt", b"wo\n"]), "T stdout F one\nT stdout F \nT stdout F two\n");
        assert_eq!(text(&[b"no newline"]), "T stdout P no newline\n");
        assert_eq!(text(&[]), "");
    }

    #[test]
    fn a_line_over_16_kib_is_split_into_partial_records() {
        let long = vec![b'x'; 2 * LINE_BYTES_MAX + 5];
        let mut with_newline = long.clone();
        with_newline.push(b'\n');
        let out = text(&[&with_newline]);
        let parts: Vec<(&str, usize)> = out.lines().map(|line| (&line[9..10], line.len() - 11)).collect();
        assert_eq!(parts, [("P", LINE_BYTES_MAX), ("P", LINE_BYTES_MAX), ("F", 5)]);
        let exact = [vec![b'y'; LINE_BYTES_MAX], vec![b'\n']].concat();
        assert_eq!(text(&[&exact]).lines().count(), 1);
    }

    proptest::proptest! {
        #[test]
        fn no_byte_is_lost_and_no_record_is_too_long(
            lines in proptest::collection::vec(0..3 * LINE_BYTES_MAX, 0..6),
            cut in 1usize..20_000,
        ) {
            // Distinct letters reveal reordering. They are copied in bulk, because generating them one by one takes
            // half a minute.
            let letters = b"abcdefghijklmnopqrstuvwxyz".repeat(3 * LINE_BYTES_MAX / 26 + 1);
            let lines: Vec<&[u8]> = lines.into_iter().map(|length| &letters[..length]).collect();
            let bytes = lines.join(&b'\n');
            let chunks: Vec<&[u8]> = bytes.chunks(cut).collect();
            let mut back = Vec::new();
            for line in text(&chunks).lines() {
                proptest::prop_assert!(line.len() <= LINE_BYTES_MAX + 11);
                back.extend_from_slice(&line.as_bytes()[11..]);
                if &line[9..10] == "F" {
                    back.push(b'\n');
                }
            }
            proptest::prop_assert_eq!(back, bytes);
        }
    }

    #[test]
    fn rotation_keeps_the_newest_files_and_loses_no_line_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = LogFile::open(&path, Rotation { file_bytes_max: 100, files_max: 3 });
        for number in 0..100 {
            log.write(format!("T stdout F line {number:02}\n").as_bytes());
        }
        let old = rotated(&path);
        assert_eq!(old.len(), 2);
        assert!(old[0].0 < old[1].0);
        let all: String = old
            .iter()
            .map(|(_, path)| path.clone())
            .chain([path.clone()])
            .map(|path| std::fs::read_to_string(path).unwrap())
            .collect();
        let numbers: Vec<u32> = all.lines().map(|line| line[16..].parse().unwrap()).collect();
        assert_eq!(*numbers.last().unwrap(), 99);
        assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");
        assert!(numbers.len() > 8);
    }

    #[test]
    fn rotated_files_except_newest_are_compressed_and_stay_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = LogFile::open(&path, Rotation { file_bytes_max: 2_000, files_max: 4 });
        let mut written = 0;
        let mut write = |log: &mut LogFile, lines: u32| {
            for _ in 0..lines {
                log.write(format!("T stdout F line {written:04}\n").as_bytes());
                written += 1;
            }
        };
        write(&mut log, 350);
        let text = |path: &Path| io::read_to_string(open(path).unwrap()).unwrap();
        let before: Vec<String> = rotated(&path).iter().map(|(_, path)| text(path)).collect();
        compress(&path).unwrap();
        compress(&path).unwrap();
        let names = || -> Vec<String> {
            let files = rotated(&path).into_iter();
            files.map(|(_, file)| file.extension().unwrap().to_string_lossy().into_owned()).collect()
        };
        assert_eq!(names(), ["gz", "gz", "3"]);
        assert_eq!(rotated(&path).iter().map(|(_, path)| text(path)).collect::<Vec<_>>(), before);
        assert!(rotated(&path)[0].1.metadata().unwrap().len() < 1_000);
        // Compressed files are rotated out too, and leave no other files behind.
        write(&mut log, 200);
        assert_eq!(names(), ["3", "4", "5"]);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 4);
    }

    #[test]
    fn dropped_lines_are_counted_and_noted_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing").join("0.log");
        let mut log = LogFile::open(&path, Rotation::default());
        log.write(b"T stdout F lost 1\nT stdout F lost 2\n");
        assert_eq!(log.dropped(), 2);
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        log.write(b"T stdout F kept\n");
        let written = std::fs::read_to_string(&path).unwrap();
        assert!(written.contains("phalanx: 2 log lines could not be written"), "{written}");
        assert!(written.ends_with("T stdout F kept\n"));
        assert_eq!(log.dropped(), 0);
    }
}

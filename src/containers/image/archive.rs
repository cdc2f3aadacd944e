//! Reads the entries of a layer's tar archive from a stream, in one pass.
//!
//! The `tar` crate parses the header fields. Extended headers are parsed here, because layers are untrusted: their size
//! must be limited so that they cannot exhaust memory, and their values (such as file capabilities) may contain any
//! byte. This module never accesses files. Called by `unpack` and `load`.

use std::io::{self, Read, Seek, SeekFrom};

use tar::{EntryType, Header};

use super::sparse::{Map, Records};

/// The tar block size.
pub(super) const BLOCK_BYTES: u64 = 512;
/// The maximum size of one extended header, as in Go's reader. Real names and attributes are shorter.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of all extended headers of one entry, whose attributes add up.
const EXTENSIONS_BYTES_MAX: u64 = 4 * EXTENSION_BYTES_MAX;

/// The metadata of one entry.
#[derive(Debug)]
pub(super) struct Entry {
    pub kind: EntryType,
    /// The path as stored in the archive. It is not validated.
    pub path: Vec<u8>,
    /// The target of a link.
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Seconds since the Unix epoch, and nanoseconds.
    pub mtime: (i64, u32),
    /// Major and minor number.
    pub device: (u32, u32),
    /// Extended attributes by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The data map of a sparse file.
    pub sparse: Option<Map>,
}

/// The entries of an archive.
pub(super) struct Entries<R> {
    from: R,
    /// The unread content bytes of the current entry.
    content: u64,
    /// The padding between that content and the next header.
    padding: u64,
}

/// The values that extended headers set for the next entry.
#[derive(Default)]
struct Extended {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    uid: Option<u64>,
    gid: Option<u64>,
    bytes: Option<u64>,
    mtime: Option<(i64, u32)>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    sparse: Records,
    /// The size of the headers so far.
    read_bytes: u64,
}

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

impl<R: Read> Entries<R> {
    pub(super) fn new(from: R) -> Self {
        Self { from, content: 0, padding: 0 }
    }

    /// Returns the next entry, skipping any unread content of the current one.
    pub(super) fn next(&mut self) -> io::Result<Option<Entry>> {
        let mut extended = Extended::default();
        loop {
            skip(&mut self.from, self.content)?;
            // Some writers, such as umoci, omit the last padding and the end marker. Go's reader accepts that.
            io::copy(&mut self.from.by_ref().take(self.padding), &mut io::sink())?;
            (self.content, self.padding) = (0, 0);
            let Some(header) = self.header()? else { return Ok(None) };
            let kind = header.entry_type();
            let bytes = match kind {
                EntryType::XHeader | EntryType::XGlobalHeader | EntryType::GNULongName | EntryType::GNULongLink => {
                    field(&header.as_old().size, || header.entry_size())?
                }
                // These have no content, whatever size their header states.
                EntryType::Link | EntryType::Symlink | EntryType::Directory => 0,
                EntryType::Char | EntryType::Block | EntryType::Fifo => 0,
                _ => extended.bytes.map_or_else(|| field(&header.as_old().size, || header.entry_size()), Ok)?,
            };
            self.content = bytes;
            self.padding = (BLOCK_BYTES - bytes % BLOCK_BYTES) % BLOCK_BYTES;
            match kind {
                EntryType::XHeader => {
                    let records = self.extension(&mut extended.read_bytes)?;
                    extended.read_pax(&records)?;
                }
                EntryType::GNULongName => extended.path = Some(c_string(self.extension(&mut extended.read_bytes)?)),
                EntryType::GNULongLink => extended.link = Some(c_string(self.extension(&mut extended.read_bytes)?)),
                // Metadata about the whole archive, such as the commit that it was created from.
                EntryType::XGlobalHeader => {}
                _ => {
                    let sparse = match kind {
                        EntryType::GNUSparse => Some(Map::of_gnu(&header, &mut self.from)?),
                        EntryType::Regular | EntryType::Continuous => extended.sparse.map(&mut self.content())?,
                        _ => None,
                    };
                    if let Some(map) = &sparse {
                        map.check(self.content)?;
                    }
                    return extended.complete(&header, sparse).map(Some);
                }
            }
        }
    }

    /// Returns a reader for the remaining content of the current entry.
    pub(super) fn content(&mut self) -> Content<'_, R> {
        Content(self)
    }

    /// Reads a header, or returns `None` at the end of the archive.
    fn header(&mut self) -> io::Result<Option<Header>> {
        let mut header = Header::new_old();
        let block = header.as_mut_bytes();
        let mut read = 0;
        while read < block.len() {
            match self.from.read(&mut block[read..]) {
                Ok(0) if read == 0 => return Ok(None),
                Ok(0) => return Err(invalid("the archive ends within a header")),
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        // The checksum field itself counts as spaces.
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        let field: u32 = block[148..156].iter().map(|byte| u32::from(*byte)).sum();
        match header.cksum()? == sum - field + 8 * u32::from(b' ') {
            true => Ok(Some(header)),
            false => Err(invalid("a header has an invalid checksum")),
        }
    }

    fn extension(&mut self, read_bytes: &mut u64) -> io::Result<Vec<u8>> {
        if self.content > EXTENSION_BYTES_MAX {
            let bytes = self.content;
            return Err(invalid(format!("an extended header of {bytes} bytes, more than {EXTENSION_BYTES_MAX}")));
        }
        *read_bytes += self.content;
        if *read_bytes > EXTENSIONS_BYTES_MAX {
            return Err(invalid(format!("an entry has more than {EXTENSIONS_BYTES_MAX} bytes of extended headers")));
        }
        let mut all = vec![];
        self.content().read_to_end(&mut all)?;
        Ok(all)
    }
}

impl<R: Read + Seek> Entries<R> {
    /// Skips the content of the current entry without reading it, and returns its offset and length.
    pub(super) fn locate(&mut self) -> io::Result<(u64, u64)> {
        let (offset, bytes) = (self.from.stream_position()?, std::mem::take(&mut self.content));
        self.from.seek(SeekFrom::Start(offset.saturating_add(bytes)))?;
        Ok((offset, bytes))
    }
}

/// Whether these bytes start with a tar header.
pub(super) fn is_archive(begin: impl Read) -> bool {
    matches!(Entries::new(begin).header(), Ok(Some(_)))
}

/// See [`Entries::content`].
pub(super) struct Content<'a, R>(&'a mut Entries<R>);

impl<R: Read> Read for Content<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.0.content).unwrap_or(usize::MAX).min(into.len());
        if most == 0 {
            return Ok(0);
        }
        match self.0.from.read(&mut into[..most])? {
            0 => Err(invalid("the archive ends within an entry")),
            read => {
                self.0.content -= read as u64;
                Ok(read)
            }
        }
    }
}

fn skip(from: &mut impl Read, bytes: u64) -> io::Result<()> {
    match io::copy(&mut from.take(bytes), &mut io::sink())? == bytes {
        true => Ok(()),
        false => Err(invalid("the archive ends within an entry")),
    }
}

/// Truncates a name at its first NUL byte.
fn c_string(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()));
    bytes
}

impl Extended {
    /// Parses POSIX pax records, `<length> <key>=<value>\n`, where the length covers the whole record.
    fn read_pax(&mut self, mut records: &[u8]) -> io::Result<()> {
        let broken = || invalid("an extended header is malformed");
        while !records.is_empty() {
            let blank = records.iter().position(|byte| *byte == b' ').ok_or_else(broken)?;
            let length: usize = number(&records[..blank])?;
            let record = records.get(blank + 1..length).ok_or_else(broken)?;
            let record = record.strip_suffix(b"\n").ok_or_else(broken)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(broken)?;
            let (key, value) = (&record[..equals], &record[equals + 1..]);
            records = &records[length..];
            match key {
                // An empty value restores the value from the header.
                b"path" | b"linkpath" | b"uid" | b"gid" | b"size" | b"mtime" if value.is_empty() => {}
                b"path" => self.path = Some(value.to_vec()),
                b"linkpath" => self.link = Some(value.to_vec()),
                b"uid" => self.uid = Some(number(value)?),
                b"gid" => self.gid = Some(number(value)?),
                b"size" => self.bytes = Some(number(value)?),
                b"mtime" => self.mtime = Some(time(value)?),
                _ => {
                    if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                        self.xattrs.push((name.to_vec(), value.to_vec()));
                    } else if let Some(key) = key.strip_prefix(b"GNU.sparse.") {
                        self.sparse.read(key, value)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn complete(self, header: &Header, sparse: Option<Map>) -> io::Result<Entry> {
        let path = self.sparse.name.or(self.path).unwrap_or_else(|| header.path_bytes().into_owned());
        let kind = match header.entry_type() {
            EntryType::GNUSparse => EntryType::Regular,
            // Old archives mark directories only with a trailing slash.
            EntryType::Regular if path.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };
        let device = match kind {
            EntryType::Char | EntryType::Block => {
                (header.device_major()?.unwrap_or_default(), header.device_minor()?.unwrap_or_default())
            }
            _ => (0, 0),
        };
        let old = header.as_old();
        let mtime = || Ok::<_, io::Error>((field(&old.mtime, || header.mtime())? as i64, 0));
        Ok(Entry {
            kind,
            path,
            link: self.link.or_else(|| header.link_name_bytes().map(|name| name.into_owned())).unwrap_or_default(),
            mode: field(&old.mode, || header.mode())?,
            uid: self.uid.map_or_else(|| field(&old.uid, || header.uid()), Ok)?,
            gid: self.gid.map_or_else(|| field(&old.gid, || header.gid()), Ok)?,
            mtime: self.mtime.map_or_else(mtime, Ok)?,
            device,
            xattrs: self.xattrs,
            sparse,
        })
    }
}

/// Reads a numeric header field. Some writers leave it empty to mean zero.
fn field<N: Default>(bytes: &[u8], read: impl FnOnce() -> io::Result<N>) -> io::Result<N> {
    match bytes.iter().all(|byte| matches!(byte, 0 | b' ')) {
        true => Ok(N::default()),
        false => read(),
    }
}

pub(super) fn number<N: std::str::FromStr>(digits: &[u8]) -> io::Result<N> {
    let text = str::from_utf8(digits).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    text.and_then(|text| text.parse().ok()).ok_or_else(|| invalid("an extended header has an invalid number"))
}

/// Parses fractional seconds since the Unix epoch, which may be negative.
fn time(value: &[u8]) -> io::Result<(i64, u32)> {
    let (negative, value) = value.strip_prefix(b"-").map_or((false, value), |rest| (true, rest));
    let point = value.iter().position(|byte| *byte == b'.').unwrap_or(value.len());
    let seconds: i64 = number(&value[..point])?;
    let mut digits = value.get(point + 1..).unwrap_or_default().to_vec();
    digits.resize(9, b'0');
    let nanoseconds: u32 = number(&digits)?;
    Ok(match (negative, nanoseconds) {
        (false, _) => (seconds, nanoseconds),
        (true, 0) => (-seconds, 0),
        // Nanoseconds are always a positive offset.
        (true, _) => (-seconds - 1, 1_000_000_000 - nanoseconds),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pax(records: &[(&str, &[u8])]) -> Vec<u8> {
        let mut all = vec![];
        for (key, value) in records {
            let rest = key.len() + value.len() + 3;
            let length = (1..).map(|digits| rest + digits).find(|length| rest + length.to_string().len() == *length);
            all.extend(format!("{} {key}=", length.expect("finite")).into_bytes());
            all.extend(*value);
            all.push(b'\n');
        }
        all
    }

    fn archive(entries: &[(EntryType, &str, &[u8])]) -> Vec<u8> {
        let mut tar = tar::Builder::new(vec![]);
        for (kind, path, content) in entries {
            let mut header = Header::new_ustar();
            header.set_entry_type(*kind);
            header.set_size(content.len() as u64);
            header.set_path(path).expect("short");
            header.set_mode(0o644);
            header.set_cksum();
            tar.append(&header, *content).expect("memory");
        }
        tar.into_inner().expect("memory")
    }

    #[test]
    fn extended_header_overrides_header_and_allows_any_byte() {
        let long = "d/".repeat(200) + "f";
        let records = pax(&[
            ("path", long.as_bytes()),
            ("uid", b"3000000000"),
            ("mtime", b"-1.25"),
            ("SCHILY.xattr.security.capability", b"\x01\n\x0a=\x00"),
            ("comment", b"none"),
        ]);
        let tar = archive(&[
            (EntryType::XGlobalHeader, "g", &pax(&[("path", b"other")])),
            (EntryType::XHeader, "x", &records),
            (EntryType::Regular, "short", b"content"),
            (EntryType::Regular, "next/", b""),
        ]);
        let mut entries = Entries::new(&tar[..]);
        let entry = entries.next().expect("whole").expect("one");
        assert_eq!((entry.path, entry.uid, entry.mtime), (long.into_bytes(), 3_000_000_000, (-2, 750_000_000)));
        assert_eq!(entry.xattrs, [(b"security.capability".to_vec(), b"\x01\n\x0a=\x00".to_vec())]);
        let mut content = String::new();
        entries.content().read_to_string(&mut content).expect("whole");
        assert_eq!(content, "content");
        let next = entries.next().expect("whole").expect("another");
        assert_eq!((next.path, next.kind), (b"next/".to_vec(), EntryType::Directory));
        assert!(entries.next().expect("whole").is_none());
    }

    #[test]
    fn corrupt_or_oversized_archive_is_an_error() {
        let refused = |tar: &[u8], why: &str| {
            let mut entries = Entries::new(tar);
            let error = std::iter::from_fn(|| entries.next().transpose()).find_map(Result::err);
            assert!(error.as_ref().is_some_and(|error| error.to_string().contains(why)), "{error:?}");
        };
        for records in [&b"5 a"[..], b"x a=b\n", b"99 a=b\n", b"6 ab\n\n", b"0 ", b"3 a=b\n", b"12 mtime=1x\n"] {
            refused(&archive(&[(EntryType::XHeader, "x", records), (EntryType::Regular, "f", b"")]), "extended header");
        }
        let long = vec![b'a'; EXTENSION_BYTES_MAX as usize + 1];
        refused(&archive(&[(EntryType::GNULongName, "x", &long)]), "more than 1048576");
        refused(&archive(&[(EntryType::GNUSparse, "x", b"")]), "sparse");
        let mut whole = archive(&[(EntryType::Regular, "f", &[1; 600])]);
        refused(&whole[..700], "ends within an entry");
        refused(&whole[..100], "ends within a header");
        whole[0] ^= 1;
        refused(&whole, "checksum");
    }

    #[test]
    fn extended_headers_of_one_entry_are_limited_together() {
        let records = pax(&[("SCHILY.xattr.user.a", &[b'a'; 1_000_000])]);
        let tar = archive(&[(EntryType::XHeader, "x", &records[..]); 5]);
        let error = Entries::new(&tar[..]).next().expect_err("5 MB");
        assert!(error.to_string().contains("bytes of extended headers"), "{error}");
    }
}

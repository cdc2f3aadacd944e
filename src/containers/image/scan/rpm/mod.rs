//! Reads RPM's database of installed packages. It has three formats, each of which stores one header per package.
//!
//! ```text
//! rpmdb.sqlite  SQLite            Fedora, RHEL 9 and later  ─┐
//! Packages.db   RPM's own, `ndb`  SUSE                       ├─▶ headers ─▶ installed packages
//! Packages      a Berkeley DB     RHEL up to 8              ─┘
//! ```
//! The parsers are hand-written, because the existing libraries would run SQLite's C code on untrusted files.
//!
//! They do no I/O and assume that the bytes are hostile. Each part of a file is read a bounded number of times,
//! whatever the file claims, and no memory is allocated for a size that is merely declared. An unreadable package is an
//! error and is never skipped. Called by `packages`.

mod bdb;
mod ndb;
mod sqlite;

use std::collections::HashMap;

use phalanx_sys::errors::Cause;

/// Tags of a header (`rpmtag.h`).
const NAME: u64 = 1000;
const VERSION: u64 = 1001;
const RELEASE: u64 = 1002;
const EPOCH: u64 = 1003;
const SOURCE_RPM: u64 = 1044;
/// A header starts with its entry count and its data size.
const HEADER_BYTES: usize = 8;
const ENTRY_BYTES: usize = 16;
/// The read budget, as a multiple of the file size. Pages are read once, and the data in them once more.
const READS_MAX: usize = 4;
/// The minimum cost of a read, even an empty one.
const PART_BYTES_MIN: usize = 16;
/// RPM records trusted keys as packages with this name.
const KEY: &str = "gpg-pubkey";

/// A package that is installed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Installed {
    pub name: String,
    /// `epoch:version-release`; without the epoch if it is 0.
    pub version: String,
    /// The name and version of the source package.
    pub source: (String, String),
}

/// Lists the installed packages in an RPM database.
///
/// # Errors
/// The bytes are not an RPM database, or it is corrupt.
pub(super) fn installed(database: &[u8]) -> Result<Vec<Installed>, Cause> {
    let mut headers = vec![];
    let mut see = |blob: &[u8]| {
        headers.push(Header::parse(blob)?);
        Ok(())
    };
    let bytes = &mut Bytes::new(database);
    if database.starts_with(sqlite::MAGIC) {
        sqlite::headers(bytes, &mut see)?;
    } else if database.starts_with(ndb::MAGIC) {
        ndb::headers(bytes, &mut see)?;
    } else if bdb::is(database) {
        bdb::headers(bytes, &mut see)?;
    } else {
        return Err("it is not an SQLite, ndb or Berkeley DB hash database".into());
    }
    headers.retain(|header| header.name != KEY);
    Ok(packages(&headers))
}

fn packages(headers: &[Header]) -> Vec<Installed> {
    // A source package's file name has no epoch. Take it from a binary package that was built from it and has the same
    // version.
    let epochs: HashMap<&str, u64> = headers
        .iter()
        .filter(|header| header.source().is_some_and(|(_, version)| version == header.version))
        .map(|header| (header.source_rpm.as_str(), header.epoch))
        .collect();
    let package = |header: &Header| {
        let version = with_epoch(header.epoch, &header.version);
        let source = match header.source() {
            Some((name, own)) => {
                let epoch = epochs.get(header.source_rpm.as_str()).copied().unwrap_or(header.epoch);
                (name.to_owned(), with_epoch(epoch, own))
            }
            None => (header.name.clone(), version.clone()),
        };
        Installed { name: header.name.clone(), version, source }
    };
    headers.iter().map(package).collect()
}

/// Extracts the name and version of a source package from its file name.
pub(super) fn source(file: &str) -> Option<(&str, &str)> {
    let whole = file.strip_suffix(".src.rpm").or_else(|| file.strip_suffix(".nosrc.rpm"))?;
    let (release, _) = whole.rmatch_indices('-').nth(1)?;
    Some((&whole[..release], &whole[release + 1..]))
}

/// `epoch:version`.
pub(super) fn with_epoch(epoch: u64, version: &str) -> String {
    if epoch == 0 { version.to_owned() } else { format!("{epoch}:{version}") }
}

#[derive(Debug)]
struct Header {
    name: String,
    epoch: u64,
    /// `version-release`.
    version: String,
    source_rpm: String,
}

impl Header {
    fn source(&self) -> Option<(&str, &str)> {
        source(&self.source_rpm)
    }

    /// Parses a header: the entry count and data size, each entry's tag, type, offset and count, and then the data. All
    /// numbers are big-endian.
    fn parse(blob: &[u8]) -> Result<Self, Cause> {
        let entries = number(blob, 0, 4, true)?;
        let size = usize::try_from(entries).ok().and_then(|entries| entries.checked_mul(ENTRY_BYTES));
        let index = size.and_then(|size| blob.get(HEADER_BYTES..)?.split_at_checked(size));
        let (index, content) = index.ok_or("a package's header is truncated")?;
        // Only the last entry with a tag is read, because any number of them may point to one long string.
        let offset = |tag: u64| {
            let (entries, _) = index.as_chunks::<ENTRY_BYTES>();
            let entry = entries.iter().rfind(|entry| number(*entry, 0, 4, true).ok() == Some(tag));
            entry.map(|entry| Ok::<_, Cause>(usize::try_from(number(entry, 8, 4, true)?)?)).transpose()
        };
        let text = |tag: u64| {
            let Some(at) = offset(tag)? else { return Ok(String::new()) };
            let text = content.get(at..).ok_or("a package's header is truncated")?;
            let end = text.iter().position(|byte| *byte == 0).ok_or("a package's header has an unterminated string")?;
            Ok::<_, Cause>(String::from_utf8_lossy(&text[..end]).into_owned())
        };
        let (name, version) = (text(NAME)?, text(VERSION)?);
        if name.is_empty() || version.is_empty() {
            return Err("a package has no name or no version".into());
        }
        let epoch = offset(EPOCH)?.map_or(Ok(0), |at| number(content, at, 4, true))?;
        Ok(Self { name, epoch, version: format!("{version}-{}", text(RELEASE)?), source_rpm: text(SOURCE_RPM)? })
    }
}

/// A callback that receives the header of each package.
type Visit<'a> = dyn FnMut(&[u8]) -> Result<(), Cause> + 'a;

/// The bytes of a database with a read budget, so that a hostile file cannot cause an endless loop.
struct Bytes<'a> {
    all: &'a [u8],
    left: usize,
}

impl<'a> Bytes<'a> {
    fn new(all: &'a [u8]) -> Self {
        Self { all, left: all.len().saturating_mul(READS_MAX) }
    }

    fn read(&mut self, from: usize, size: usize) -> Result<&'a [u8], Cause> {
        let left = self.left.checked_sub(size.max(PART_BYTES_MIN));
        self.left = left.ok_or("it contains a cycle")?;
        let part = from.checked_add(size).and_then(|end| self.all.get(from..end));
        Ok(part.ok_or_else(|| format!("{size} bytes at offset {from} are out of bounds"))?)
    }

    /// Reads a page by its zero-based number.
    fn page(&mut self, number: u64, size: usize) -> Result<&'a [u8], Cause> {
        let from = usize::try_from(number).ok().and_then(|number| number.checked_mul(size));
        self.read(from.ok_or_else(|| format!("it has no page {number}"))?, size)
    }
}

/// Reads an integer of `size` bytes, at most 8.
fn number(bytes: &[u8], at: usize, size: usize, big_endian: bool) -> Result<u64, Cause> {
    let found = at.checked_add(size).and_then(|end| bytes.get(at..end)).ok_or("a number is truncated")?;
    let add = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
    Ok(if big_endian { found.iter().fold(0, add) } else { found.iter().rev().fold(0, add) })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use proptest::prelude::*;

    use super::*;

    /// Six packages, written by RPM 4.18 with `rpm --justdb -i`.
    const SQLITE: &[u8] = include_bytes!("testdata/rpmdb.sqlite.gz");
    /// The same headers in a Berkeley DB 5.3 hash database that RPM can read.
    const BDB: &[u8] = include_bytes!("testdata/Packages.gz");

    fn unzipped(bytes: &[u8]) -> Vec<u8> {
        let mut all = vec![];
        flate2::read::GzDecoder::new(bytes).read_to_end(&mut all).expect("gzip");
        all
    }

    /// The same headers in SUSE's format: a 32-byte header, slots up to a page boundary, then one blob per package.
    fn ndb() -> Vec<u8> {
        let mut blobs: Vec<Vec<u8>> = vec![];
        let sqlite = unzipped(SQLITE);
        sqlite::headers(&mut Bytes::new(&sqlite), &mut |blob| {
            blobs.push(blob.to_owned());
            Ok(())
        })
        .expect("a database");
        let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let magic = |text: &[u8; 4]| u32::from_le_bytes(*text);
        let mut slots = words(&[magic(b"RpmP"), 0, 1, 1, 7, 0, 0, 0]);
        let mut content = vec![];
        for (blob, package) in blobs.iter().zip(1..) {
            let (at, size) = ((4096 + content.len()) as u32 / 16, blob.len() as u32);
            slots.extend(words(&[magic(b"Slot"), package, at, size.div_ceil(16) + 2]));
            content.extend(words(&[magic(b"BlbS"), package, 0, size]));
            content.extend(blob);
            content.resize(content.len().next_multiple_of(16) + 16, 0);
        }
        while slots.len() < 4096 {
            slots.extend(words(&[magic(b"Slot"), 0, 0, 0]));
        }
        [slots, content].concat()
    }

    #[test]
    fn each_format_holds_the_same_packages() {
        for database in [unzipped(SQLITE), unzipped(BDB), ndb()] {
            let mut listing: Vec<String> = installed(&database)
                .expect("a database")
                .into_iter()
                .map(|one| format!("{} {} of {} {}", one.name, one.version, one.source.0, one.source.1))
                .collect();
            listing.sort();
            assert_eq!(
                listing,
                [
                    "bash 5.1.8-9.el9 of bash 5.1.8-9.el9",
                    "bash-libs 5.1.8-9.el9 of bash 5.1.8-9.el9",
                    "openssl 1:3.0.7-27.el9 of openssl 1:3.0.7-27.el9",
                    "openssl-libs 1:3.0.7-27.el9 of openssl 1:3.0.7-27.el9",
                    "vim 2:8.2.2637-20.el9_1 of vim 2:8.2.2637-20.el9_1",
                    "vim-libs 2:8.2.2637-20.el9_1 of vim 2:8.2.2637-20.el9_1",
                ]
            );
        }
    }

    #[test]
    fn subpackage_with_own_version_keeps_its_source_version() {
        let header = |name: &str, epoch, version: &str| Header {
            name: name.into(),
            epoch,
            version: version.into(),
            source_rpm: "perl-5.32.1-480.el9.src.rpm".into(),
        };
        let all = packages(&[header("perl-Errno", 0, "1.30-480.el9"), header("perl-libs", 4, "5.32.1-480.el9")]);
        assert_eq!(all[0].version, "1.30-480.el9");
        assert!(all.iter().all(|one| one.source == ("perl".into(), "4:5.32.1-480.el9".into())), "{all:?}");
    }

    #[test]
    fn truncated_database_is_an_error_not_a_shorter_list() {
        for database in [unzipped(SQLITE), unzipped(BDB), ndb()] {
            assert!(installed(&database[..database.len() / 2]).is_err());
        }
        assert!(installed(b"").is_err_and(|why| why.to_string().contains("not an SQLite, ndb or Berkeley DB")));
    }

    #[test]
    fn a_string_is_read_once_however_many_entries_point_to_it() {
        let entry = |tag: u64| [tag as u32, 6, 0, 1].map(u32::to_be_bytes).concat();
        let sizes = [50_001_u32, 0].map(u32::to_be_bytes).concat();
        let blob = [sizes, entry(NAME).repeat(50_000), entry(VERSION), vec![b'a'; 1_000_000], vec![0]].concat();
        assert_eq!(Header::parse(&blob).expect("a header").name.len(), 1_000_000);
    }

    #[test]
    fn a_page_that_is_its_own_child_is_a_cycle() {
        let mut database = [sqlite::MAGIC, &[2, 0], &[0; 494]].concat();
        // An interior page, whose last child and whose two cells are page 1.
        database[100..116].copy_from_slice(&[5, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 1, 0, 108, 0, 108]);
        assert!(installed(&database).is_err_and(|why| why.to_string().contains("cycle")));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

        /// However the database is corrupted, parsing ends quickly and without a panic.
        #[test]
        fn a_hostile_database_does_no_harm(
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..40),
            at_front in any::<bool>(),
        ) {
            for mut database in [unzipped(SQLITE), unzipped(BDB), ndb()] {
                // Offsets and page numbers are at the start of pages.
                let size = if at_front { database.len().min(4_200) } else { database.len() };
                for (at, byte) in &changes {
                    database[16 + at.index(size - 16)] = *byte;
                }
                let _ = installed(&database);
            }
        }
    }
}

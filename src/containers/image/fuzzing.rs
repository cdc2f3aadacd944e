//! The bodies of the fuzz targets `layers` and `packages` in `fuzz/`, also run on their seeds by the tests below.

use std::io::{self, Cursor, Read};

use crate::archive::{BLOCK_BYTES, Entries};
use crate::scan::packages::{List, ecosystem};
use crate::scan::{Kind, cvss, report, versions};
use crate::{names, packing, signature};

/// How much of a compressed layer is read, so that many inputs can be tried.
const UNPACKED_BYTES_MAX: u64 = 8 << 20;

/// Reads the entries of a layer, which may be compressed. Nothing is written to disk.
pub fn layers(data: &[u8]) {
    let mut layer = data.to_vec();
    // Almost every mutation of a header would end at its checksum.
    let (blocks, _) = layer.as_chunks_mut::<{ BLOCK_BYTES as usize }>();
    for block in blocks.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = tar::Header::from_byte_slice(block).clone();
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    let Ok(unpacked) = packing::unpacked(Cursor::new(layer)) else { return };
    let mut entries = Entries::new(unpacked.take(UNPACKED_BYTES_MAX));
    while let Ok(Some(entry)) = entries.next() {
        assert!(entry.mtime.1 < 1_000_000_000);
        let Ok(bytes) = io::copy(&mut entries.content(), &mut io::sink()) else { return };
        assert!(entry.sparse.is_none_or(|map| map.check(bytes).is_ok()), "a sparse map does not fit its content");
    }
}

/// Reads a package database in every format, and the other metadata of an image: `os-release`, a signature bundle, an
/// SBOM or scan report, its name, a CVSS vector, and two versions on a line each, whose order must not depend on which
/// comes first.
pub fn packages(data: &[u8]) {
    let _ = List::Rpm.packages(data, "", "");
    let Ok(text) = str::from_utf8(data) else { return };
    for list in [List::Dpkg, List::Apk, List::Cargo, List::Npm] {
        let _ = list.packages(data, "", "");
    }
    let _ = (signature::Bundle::parse(data), report::parse(data));
    let _ = (ecosystem(text), names::read(text), cvss::severity(text));
    let Some((a, b)) = text.split_once('\n') else { return };
    for kind in [Kind::Deb, Kind::Apk, Kind::Rpm, Kind::Cargo] {
        assert_eq!(versions::compare(kind, a, b), versions::compare(kind, b, a).reverse(), "{kind:?}");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_of_layers_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/layers")).expect("seeds")
        {
            super::layers(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }

    #[test]
    fn the_seeds_of_packages_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/packages")).expect("seeds")
        {
            super::packages(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}

//! Compresses the table of Kubernetes types, which would otherwise add 330 kB to the binary. `schema` reads it.
#![forbid(unsafe_code)]

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

const TABLE: &str = "schema/table.txt";

fn main() {
    println!("cargo::rerun-if-changed={TABLE}");
    let table = fs::read(TABLE).expect("the table that `tools/schema` writes");
    let folder = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let packed = File::create(Path::new(&folder).join("table.txt.gz")).expect("a writable folder");
    let mut packed = GzEncoder::new(packed, Compression::best());
    packed.write_all(&table).and_then(|()| packed.try_finish()).expect("OUT_DIR is writable");
}

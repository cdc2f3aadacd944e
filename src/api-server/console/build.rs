//! Compresses the console's files with gzip, and generates the list that `lib.rs` includes.
#![forbid(unsafe_code)]

mod join;

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

/// The page that `/console/` serves.
const ENTRY: &str = "index.html";
/// The extensions of our own files that are served. Tests end in `.mjs`.
const SERVED: [&str; 3] = [".css", ".js", ".svg"];

fn main() {
    let folder = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let folder = Path::new(&folder);
    // Cargo checks everything below a directory, so it also notices a new file.
    println!("cargo::rerun-if-changed=.");

    let mut list = String::new();
    for name in names().expect("a readable package") {
        let packed = File::create(folder.join(format!("{name}.gz"))).expect("a writable folder");
        pack(&name, packed).unwrap_or_else(|e| panic!("cannot pack {name}: {e}"));
        let bytes = format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{name}.gz\"))");
        list += &format!("Page {{ name: \"{name}\", packed: {bytes} }},\n");
    }
    fs::write(folder.join("pages.rs"), format!("&[\n{list}]\n")).expect("OUT_DIR is writable");
}

/// Returns the names of all files to embed, with the entry page first, in a reproducible order.
fn names() -> std::io::Result<Vec<String>> {
    let mut own = Vec::new();
    for entry in fs::read_dir(".")? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // Editors keep hidden files beside those that are open.
        if !name.starts_with('.') && SERVED.iter().any(|extension| name.ends_with(extension)) {
            own.push(name);
        }
    }
    own.sort();
    Ok([ENTRY, join::ALL].into_iter().chain(join::VENDORED).map(str::to_owned).chain(own).collect())
}

/// Compresses one file. The output has no timestamp, so builds are reproducible.
fn pack(name: &str, to: File) -> std::io::Result<()> {
    let mut to = GzEncoder::new(to, Compression::best());
    to.write_all(join::read(Path::new(""), name)?.as_bytes())?;
    to.try_finish()
}

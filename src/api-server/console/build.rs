//! Compresses the console's files with gzip, and generates the list that `lib.rs` includes.
#![forbid(unsafe_code)]

mod join;

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

/// All files, with the entry page first.
const PAGES: &[&str] = &[
    "index.html",
    "style.css",
    "tree.css",
    "icon.svg",
    "load.js",
    join::ALL,
    "main.js",
    "api.js",
    "apply.js",
    "armed.js",
    "catalog.js",
    "cells.js",
    "clusters.js",
    "details.js",
    "diff.js",
    "dom.js",
    "edit.js",
    "exec.js",
    "failure_history.js",
    "failures.js",
    "frames.js",
    "keys.js",
    "lists.js",
    "live.js",
    "liveness.js",
    "logs.js",
    "mesh.js",
    "object.js",
    "plot.js",
    "pod_grid.js",
    "probe.js",
    "rollout.js",
    "routes.js",
    "rows.js",
    "screen.js",
    "search.js",
    "shards.js",
    "stopwatch.js",
    "tasks.js",
    "terminal.js",
    "traffic.js",
    "tree.js",
    "tree_drawing.js",
    "tree_layout.js",
    "tree_replay.js",
    "tree_table.js",
    "tunnel.js",
    "usage.js",
    "versions.js",
    "visits.js",
    "wall.js",
    "yaml.js",
];

fn main() {
    let folder = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let folder = Path::new(&folder);
    let mut list = String::new();
    for &name in PAGES {
        // `all.js` is generated, and its modules are tracked individually.
        if name != join::ALL {
            println!("cargo::rerun-if-changed={name}");
        }
        let packed = File::create(folder.join(format!("{name}.gz"))).expect("a writable folder");
        pack(name, packed).unwrap_or_else(|e| panic!("cannot pack {name}: {e}"));
        let bytes = format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{name}.gz\"))");
        list += &format!("Page {{ name: \"{name}\", packed: {bytes} }},\n");
    }
    fs::write(folder.join("pages.rs"), format!("&[\n{list}]\n")).expect("OUT_DIR is writable");
}

/// Compresses one file. The output has no timestamp, so builds are reproducible.
fn pack(name: &str, to: File) -> std::io::Result<()> {
    let mut to = GzEncoder::new(to, Compression::best());
    to.write_all(join::read(Path::new(""), name)?.as_bytes())?;
    to.try_finish()
}

//! Run with `cargo bench --manifest-path benches/peers/Cargo.toml --bench local`. Add `-- --smoke` for a quick check.
//! Other arguments filter operations by name.

use std::path::Path;

fn main() {
    phalanx_benches::main(|own| phalanx_benches::local::run(own, Path::new(env!("CARGO_BIN_EXE_counted"))));
}

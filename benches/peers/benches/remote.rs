//! Run with `cargo bench --manifest-path benches/peers/Cargo.toml --bench remote`. Add `-- --smoke` for a quick check.
//! Other arguments filter operations by name.

fn main() {
    phalanx_benches::main(phalanx_benches::remote::run);
}

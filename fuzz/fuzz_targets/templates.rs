#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| phalanx_cli_base::fuzzing::templates(data));

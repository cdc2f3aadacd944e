#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| phalanx_runtime::fuzzing::spdy(data));

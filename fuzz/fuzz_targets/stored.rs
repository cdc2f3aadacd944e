#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| phalanx_api::fuzzing::stored(data));

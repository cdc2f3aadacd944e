#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| phalanx_gateway::fuzzing::pages(data));

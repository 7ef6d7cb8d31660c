#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| higuma_fuzz::dns(data));

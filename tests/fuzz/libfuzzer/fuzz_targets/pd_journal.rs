#![no_main]

use fuzz_targets::PD_JOURNAL as TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.fuzz(input));

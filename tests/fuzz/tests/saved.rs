//! Replays the corpus of past crashes and high-coverage inputs.

use std::fs::{read, read_dir};
use std::path::Path;

#[test]
fn corpus_inputs_pass() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (name, target) in higuma_fuzz::TARGETS {
        let inputs = read_dir(corpus.join(name)).expect("read corpus directory");
        let mut count = 0;
        for input in inputs {
            let path = input.expect("read entry").path();
            // Identifies the input if the target panics.
            println!("{}", path.display());
            target(&read(&path).expect("read input"));
            count += 1;
        }
        assert!(count > 0, "{name} has no inputs");
    }
}

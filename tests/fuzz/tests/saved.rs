//! Each saved input, which was a fault once or leads deep, passes.

use std::fs::{read, read_dir};
use std::path::Path;

#[test]
fn saved_inputs_break_nothing() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (name, target) in higuma_fuzz::TARGETS {
        let inputs = read_dir(corpus.join(name)).expect("a folder for each target");
        let mut tried = 0;
        for input in inputs {
            let path = input.expect("an input").path();
            // A panic is told with the input before it.
            println!("{}", path.display());
            target(&read(&path).expect("an input"));
            tried += 1;
        }
        assert!(tried > 0, "{name} has no inputs");
    }
}

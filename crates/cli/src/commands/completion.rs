//! `higuma completion` and `higuma man`, which are generated from the command definitions.

use crate::args::{CompletionArgs, ManArgs, command};
use crate::failure::Failure;
use crate::output::{bytes, print};

pub(crate) fn completion(args: &CompletionArgs) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command(), "higuma", &mut script);
    // The script is trusted and contains tabs, so write it unescaped.
    bytes(&script)
}

pub(crate) fn man(args: &ManArgs) -> Result<(), Failure> {
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command()).render(&mut page).map_err(anyhow::Error::from)?;
        return bytes(&page);
    };
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command(), dir));
    let dir = dir.display();
    written.map_err(|error| Failure::error(format!("failed to write to {dir}: {error}")))?;
    print(format!("wrote the man pages to {dir}"))
}

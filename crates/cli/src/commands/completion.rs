//! `higuma completion`: prints a shell completion script.

use clap::CommandFactory as _;

use crate::args::{Arguments, CompletionArgs};
use crate::config_file;
use crate::failure::Failure;
use crate::output::bytes;

pub(crate) fn completion(args: &CompletionArgs) -> Result<(), Failure> {
    let mut command = config_file::with_flag(Arguments::command());
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "higuma", &mut script);
    // The script is trusted and contains tabs, so write it unescaped.
    bytes(&script)
}

//! The `demo` binary, which checks each of its own steps.

use higuma_e2e::*;

fn run(args: &[&str]) -> Result<()> {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_demo")).args(args).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() && text.contains("[11/11]"), "{text}");
    Ok(())
}

#[test]
fn passes_on_loopback() -> Result<()> {
    run(&[])
}

mod long {
    use super::*;

    #[test]
    fn passes_in_compose() -> Result<()> {
        require!(Namespaces, Docker);
        run(&["--compose"])
    }
}

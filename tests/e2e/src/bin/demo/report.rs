//! The demo's terminal output.

use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _, stdout};
use std::time::Instant;

use higuma_e2e::*;

const BOLD: u8 = 1;
const GREEN: u8 = 32;
const CYAN: u8 = 36;

/// A sequence of numbered steps.
pub(crate) struct Steps {
    current: u8,
    total: u8,
}

impl Steps {
    pub(crate) fn new(total: u8) -> Self {
        Self { current: 0, total }
    }

    pub(crate) async fn run<T>(
        &mut self,
        title: &str,
        step: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.current += 1;
        print(styled(BOLD, &format!("\n[{}/{}] {title}", self.current, self.total)));
        let value = step.await.with_context(|| format!("step {} failed: {title}", self.current))?;
        print(styled(GREEN, "\n  ✓ Passed"));
        Ok(value)
    }
}

/// Prints a line. A closed pipe does not stop the demo.
pub(crate) fn print(line: impl Display) {
    let _ = writeln!(stdout(), "{line}");
}

/// Explains what happens next.
pub(crate) fn note(text: impl Display) {
    print(format!("\n  {text}"));
}

pub(crate) fn measure(name: &str, value: impl Display) {
    print(format!("    {:.<54} {}", format!("{name} "), styled(BOLD, &value.to_string())));
}

pub(crate) fn elapsed(name: &str, start: Instant) {
    match start.elapsed().as_secs_f64() {
        seconds @ ..1.0 => measure(name, format!("{:.0} ms", seconds * 1000.0)),
        seconds => measure(name, format!("{seconds:.1} s")),
    }
}

pub(crate) fn transcript(command: &str, output: &str) {
    print(styled(CYAN, &format!("    $ {command}")));
    output.lines().for_each(|line| print(format!("      {line}").trim_end()));
}

/// Runs and prints a `higuma` command that must succeed.
pub(crate) async fn show(lab: &Lab, args: &str) -> Result<Output> {
    show_exit(lab, args, 0).await
}

/// Saves a manifest as `file`, then runs and prints `higuma apply`, which must exit with `code`.
pub(crate) async fn apply(lab: &Lab, file: &str, manifest: &str, code: i32) -> Result<Output> {
    lab.write(file, manifest)?;
    let output = show_exit(lab, &format!("apply -f {file}"), code).await;
    std::fs::remove_file(lab.dir().join(file))?;
    output
}

async fn show_exit(lab: &Lab, args: &str, code: i32) -> Result<Output> {
    let output = lab.cli(args).exits(code).await?;
    transcript(&format!("higuma {args}"), &format!("{}{}", output.stdout, output.stderr));
    Ok(output)
}

fn styled(code: u8, text: &str) -> String {
    let use_color = stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    if use_color { format!("\x1b[{code}m{text}\x1b[0m") } else { text.into() }
}

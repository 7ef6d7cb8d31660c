//! Running the analysis that warns about the effects of a change.

use tokio::task::spawn_blocking;

const NOT_CHECKED: &str = "this change was not checked for denied calls or closed connections, \
                           because the analysis failed; see the control plane's log";

/// Runs `analyze` on a blocking thread and returns its warnings. A panic becomes a warning instead
/// of an error, so that a defect in the analysis cannot block an urgent change.
pub(super) async fn run(analyze: impl FnOnce() -> Vec<String> + Send + 'static) -> Vec<String> {
    match spawn_blocking(analyze).await {
        Ok(warnings) => warnings,
        Err(error) => {
            tracing::error!(%error, "failed to analyze a change");
            vec![NOT_CHECKED.to_owned()]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_reports_change_as_unchecked() {
        assert_eq!(run(|| panic!("a defect")).await, [NOT_CHECKED]);
        assert_eq!(run(|| vec!["a warning".to_owned()]).await, ["a warning"]);
    }
}

//! The containers of Compose labs, for `lab status`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::failure::Failure;
use crate::output::{note, print, table};

const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);
/// The `docker ps` format: one line of tab-separated columns per container.
const COLUMNS: &str = concat!(
    "{{.Label \"com.docker.compose.project\"}}\t{{.Label \"com.docker.compose.service\"}}\t",
    "{{.Label \"higuma.zone\"}}\t{{.Label \"higuma.role\"}}\t{{.ID}}\t{{.Status}}"
);

/// Table rows by Compose project.
type Projects = BTreeMap<String, Vec<Vec<String>>>;

/// Prints all Compose labs on this machine, and returns whether there are any.
pub(super) async fn print_status(has_local_lab: bool) -> Result<bool, Failure> {
    let mut docker = Command::new("docker");
    docker.args(["ps", "--all", "--filter", "label=higuma.role", "--format", COLUMNS]);
    docker.stdin(Stdio::null()).kill_on_drop(true);
    let warn = |reason: &str| {
        let is_irrelevant = has_local_lab && reason.to_lowercase().contains("permission denied");
        if !is_irrelevant && !reason.contains("Is the docker daemon running") {
            note(format!("warning: failed to list Compose labs: {}", reason.trim()));
        }
        Ok(false)
    };
    let output = match tokio::time::timeout(DOCKER_TIMEOUT, docker.output()).await {
        Ok(Ok(output)) if output.status.success() => output,
        Ok(Ok(output)) => return warn(&String::from_utf8_lossy(&output.stderr)),
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Ok(Err(error)) => return warn(&error.to_string()),
        Err(_) => return warn("docker timed out"),
    };
    let projects = projects(&String::from_utf8_lossy(&output.stdout));
    for (project, rows) in &projects {
        print(format!("compose lab {project}:"))?;
        print(table(&["NAME", "ZONE", "ROLE", "CONTAINER", "STATE"], rows))?;
    }
    Ok(!projects.is_empty())
}

fn projects(text: &str) -> Projects {
    let mut projects = Projects::new();
    for line in text.lines() {
        let columns: Vec<_> = line.split('\t').collect();
        let [project, service, zone, role, id, status] = columns[..] else { continue };
        let zone = if zone.is_empty() { "-" } else { zone };
        let row = [service, zone, role, id, status].map(str::to_owned).to_vec();
        projects.entry(project.to_owned()).or_default().push(row);
    }
    for rows in projects.values_mut() {
        // Global nodes sort before all zones.
        rows.sort_by(|a, b| (&a[1], &a[0]).cmp(&(&b[1], &b[0])));
    }
    projects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_containers_by_project_and_zone() {
        let text = "higuma\tweb\teast\tapp\tc3\tUp 3 seconds (healthy)\n\
                    other\tglobal-1\t\tglobal\tc4\tExited (137) 2 minutes ago\n\
                    higuma\tglobal-2\t\tglobal\tc2\tUp 3 seconds (Paused)\n\
                    higuma\tglobal-1\t\tglobal\tc1\tUp 3 seconds\n";
        let projects = projects(text);
        let shown: Vec<_> =
            projects.iter().map(|(name, rows)| (name.as_str(), rows.len())).collect();
        assert_eq!(shown, [("higuma", 3), ("other", 1)]);
        assert_eq!(projects["higuma"][0], ["global-1", "-", "global", "c1", "Up 3 seconds"]);
        assert_eq!(projects["higuma"][2], ["web", "east", "app", "c3", "Up 3 seconds (healthy)"]);
    }
}

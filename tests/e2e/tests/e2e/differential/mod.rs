//! Real programs give the same results without the mesh, while joining, inside it, while leaving and
//! afterwards. The workloads and scenarios are in `testdata/differential/`.

mod run;
mod table;

use higuma_e2e::*;

pub(crate) use run::{Rows, Run, Security};
pub(crate) use table::Platform;

async fn run_on_vms(rows: Rows, security: Security) -> Result<()> {
    let mut hosts = Platform::Vm.scenario()?.hosts;
    let mut topology = Topology::new().zone("outside", 1).manifests(&[]);
    for host in &hosts {
        // The lab provides the network and a token. The scenario writes and runs the Dataplane.
        let workload = Workload::new(host).dataplane("").without_app();
        topology = topology.workload("outside", workload).spare();
    }
    let lab = Lab::namespaces(topology).await?;
    lab.set_resolv_conf("*", &format!("nameserver {}\n", lab.address("outside")?))?;

    hosts.push("outside".to_owned());
    let mut addresses = String::new();
    for host in &hosts {
        addresses += &format!("export {}={}\n", host.to_uppercase(), lab.address(host)?);
    }

    let shell = |host: &str, script: &str| {
        lab.exec(host, "bash").args(["-c", &format!("{addresses}{script}")])
    };
    Run { platform: Platform::Vm, rows, security }.execute(shell).await?;
    lab.finish()
}

#[tokio::test]
async fn sample_of_vm_workloads_is_unchanged() -> Result<()> {
    require!(Namespaces, Binary("apt-get"), Binary("curl"));
    run_on_vms(Rows::Sample, Security::Mtls).await
}

/// The table that ends the reference page lists the rows' differences.
#[test]
fn generated_files_are_current() -> Result<()> {
    const HEADER: &str = "| Platform | Difference | Remedy |\n|---|---|---|\n";
    let path = table::repository().join("docs/reference/differences.md");
    let current = std::fs::read_to_string(&path)?;
    let (introduction, _) = current.split_once(HEADER).context("the page has no table")?;

    let mut page = format!("{introduction}{HEADER}");
    for row in table::rows()? {
        let Some(difference) = row.difference else { continue };
        let platform = match row.only {
            Some(Platform::Vm) => "VMs",
            Some(Platform::Kubernetes) => "Kubernetes",
            None => "All",
        };
        page += &format!("| {platform} | {} | {} |\n", difference.description, difference.remedy);
    }

    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        return Ok(std::fs::write(path, page)?);
    }
    ensure!(page == current, "{} is out of date: run `make generate`", path.display());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test]
    async fn vm_workloads_are_unchanged_with_mtls() -> Result<()> {
        require!(Namespaces, Binary("apt-get"), Binary("curl"));
        run_on_vms(Rows::All, Security::Mtls).await
    }

    #[tokio::test]
    async fn vm_workloads_are_unchanged_without_mtls() -> Result<()> {
        require!(Namespaces, Binary("apt-get"), Binary("curl"));
        run_on_vms(Rows::All, Security::Plaintext).await
    }
}

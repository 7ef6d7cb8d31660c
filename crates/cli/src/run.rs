//! Command dispatch.

use higuma_dp::{cni, redirect};
use higuma_kubernetes::injector;

use crate::args::{
    CniCommand, Command, DpCommand, EgressCommand, GlobalCommand, IngressCommand, InjectorCommand,
    InstallCommand, RemoteCommand, UninstallCommand, ZoneCommand,
};
use crate::failure::Failure;
use crate::{commands, demo_app, dev, generate, lab, output};

pub(crate) async fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Apply(args) => commands::apply(&args).await,
        Command::Validate(args) => commands::validate(&args),
        Command::Explain(args) => commands::explain(&args),
        Command::Import(args) => commands::import(&args).await,
        Command::Migrate { command } => commands::migrate(&command).await,
        Command::Get(args) => commands::get(&args).await,
        Command::Describe(args) => commands::describe(&args).await,
        Command::Edit(args) => commands::edit(&args).await,
        Command::Delete(args) => commands::delete(&args).await,
        Command::History(args) => commands::history(&args).await,
        Command::Diff(args) => commands::diff(&args).await,
        Command::Rollback(args) => commands::rollback(&args).await,
        Command::Watch(args) => commands::watch(&args).await,
        Command::Wait(args) => commands::wait(&args).await,
        Command::Inspect(args) => commands::inspect(&args).await,
        Command::Diagnose(args) => commands::diagnose(&args).await,
        Command::Plan(args) => commands::plan(&args).await,
        Command::Check(args) => commands::check(&args).await,
        Command::Gui(args) => commands::gui(&args).await,
        Command::Backup(args) => commands::backup(&args).await,
        Command::Restore(args) => commands::restore(&args),
        Command::Cluster { command } => commands::cluster(&command).await,
        Command::Zone { command } => zone(command).await,
        Command::Man(args) => commands::man(&args),
        Command::Completion(args) => commands::completion(&args),
        Command::Version(args) => commands::version(&args).await,
        Command::Config(args) => commands::config(&args),
        Command::Generate(args) => generate::generate(&args).await,
        Command::Token(args) => commands::user_tokens(&args).await,
        Command::Lab(args) => Ok(lab::lab(&args).await?),
        Command::Dev(args) => Ok(dev::run(&args).await?),
        Command::Global { command: GlobalCommand::Run(args) } => {
            Ok(higuma_global::run(*args).await?)
        }
        Command::Remote { command: RemoteCommand::Run(args) } => {
            Ok(higuma_remote::run(*args).await?)
        }
        Command::Dp { command: DpCommand::Run(mut args) } => {
            if args.proxy.cp.is_empty() {
                dev::join(&mut args).await?;
            }
            Ok(higuma_dp::run(*args).await?)
        }
        Command::Dp { command: DpCommand::ExecEnvoy(args) } => exec_envoy(&args),
        Command::Dp { command: DpCommand::PreStop } => Ok(higuma_dp::pre_stop()?),
        Command::Egress { command: EgressCommand::Run(args) } => {
            Ok(higuma_ingress::egress::run(*args).await?)
        }
        Command::Ingress { command: IngressCommand::Run(args) } => {
            Ok(higuma_ingress::run(*args).await?)
        }
        Command::Injector { command: InjectorCommand::Run(args) } => {
            Ok(injector::run(*args).await?)
        }
        Command::Cni { command: CniCommand::Run(args) } => Ok(cni::run(args).await?),
        Command::Cni { command: CniCommand::Wait(args) } => Ok(cni::wait(args).await?),
        Command::Install { command } => install(command).await,
        Command::Uninstall { command: UninstallCommand::TransparentProxy(args) } => {
            report(redirect::uninstall(&args)?)
        }
        Command::DemoApp(args) => Ok(demo_app::run(args).await?),
    }
}

async fn zone(command: ZoneCommand) -> Result<(), Failure> {
    match command {
        ZoneCommand::Adopt(args) => commands::adopt(&args).await,
        ZoneCommand::Drain(args) => commands::drain_zone(&args).await,
        ZoneCommand::Undrain(args) => commands::undrain_zone(&args).await,
        ZoneCommand::Replace(args) => commands::replace_zone(&args).await,
        ZoneCommand::Revoke(args) => commands::revoke_zone(&args).await,
        ZoneCommand::RotateCas(args) => commands::rotate_cas(&args).await,
    }
}

async fn install(command: InstallCommand) -> Result<(), Failure> {
    match command {
        InstallCommand::ControlPlane(args) => crate::install::control_plane(&args),
        InstallCommand::Crds => output::print(higuma_kubernetes::crds().trim_end()),
        InstallCommand::TransparentProxy(args) if args.await_sidecar => start_pod(&args).await,
        InstallCommand::TransparentProxy(args) => report(redirect::install(&args)?),
    }
}

/// Handles signals from the start, because the first process of a container would ignore them.
async fn start_pod(args: &redirect::InstallArgs) -> Result<(), Failure> {
    let start = async {
        report(redirect::install(args)?)?;
        Ok(redirect::wait_for_sidecar(args).await?)
    };
    let result = higuma_serve::Tasks::new().unless_stopped(start).await?;
    result.unwrap_or_else(|| Err(Failure::error("stopped by a signal")))
}

fn report(outcome: redirect::Outcome) -> Result<(), Failure> {
    output::print(outcome.output)?;
    outcome.notes.iter().for_each(output::note);
    Ok(())
}

/// Returns whether the command is long-running, and so logs instead of printing a result.
pub(crate) fn is_daemon(command: &Command) -> bool {
    matches!(
        command,
        Command::Global { .. }
            | Command::Remote { .. }
            | Command::Dp { .. }
            | Command::Ingress { .. }
            | Command::Egress { .. }
            | Command::Injector { .. }
            | Command::Cni { .. }
            | Command::Dev(_)
            | Command::DemoApp(_)
    )
}

/// Replaces this process with Envoy. Returns only on failure.
pub(crate) fn exec_envoy(args: &higuma_dp::ExecEnvoyArgs) -> Result<(), Failure> {
    match higuma_dp::exec_envoy(args) {
        Ok(never) => match never {},
        Err(error) => Err(error.into()),
    }
}

//! The redirection of `--bind-outbounds`, which covers only the VIPs.
//!
//! The VIPs are not addresses of the host. Without the rules, a TCP server can therefore answer in place of a service
//! only if it uses `IP_TRANSPARENT`.

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;

use super::{Stage, host, rules};
use crate::routes::{Change, Route};

/// Checks that this process can change the host's rules, and that no transparent proxy uses the same routes.
///
/// # Errors
/// Returns what the operator has to change.
pub(crate) fn check_host() -> Result<()> {
    let has_transparent_proxy = host::has_table().context(
        "--bind-outbounds needs CAP_NET_ADMIN and nftables: run the container with `--cap-add \
         NET_ADMIN`, as root or with an ambient capability, or omit the flag and use the Dataplane's \
         outbounds",
    )?;
    ensure!(
        !has_transparent_proxy,
        "this host has the rules of a transparent proxy: omit --bind-outbounds, or run `higuma \
         uninstall transparent-proxy`"
    );
    Ok(())
}

/// Adds or replaces the rules, and adds the routes.
///
/// # Errors
/// Fails if the kernel refuses either.
pub(crate) fn install() -> Result<()> {
    let uid = rustix::process::geteuid().as_raw();
    host::nft(&["-f", "-"], &rules::bound_outbounds_script(uid))
        .context("--bind-outbounds: failed to add the rules for VIPs")?;

    // The host's timeouts exist only once something tracks connections, and not every kernel lets a rule set others.
    let script = rules::bound_outbounds_timeout_script(&host::tracking_timeouts());
    if let Err(error) = host::nft(&["-f", "-"], &script) {
        tracing::warn!(
            "half-closed calls to mesh names are lost after a quiet minute: raise \
             net.netfilter.nf_conntrack_tcp_timeout_close_wait ({error})"
        );
    }

    match Route::REDIRECTED_VIPS.change(Change::Add) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => {
            Err(error).context("--bind-outbounds: failed to add the routes for VIPs; is `lo` up?")
        }
    }
}

/// Returns whether the rules are in place.
pub(crate) fn has_rules() -> bool {
    let chain = host::nft(&["list", "chain", "ip", "higuma_outbounds", "output"], "");
    chain.is_ok_and(|rules| rules.contains("redirect"))
}

/// Returns whether a running proxy depends on the routes. Any user can forge its announcement, but not its rules.
pub(super) fn is_in_use() -> bool {
    Stage::BindingOutbounds.may_be_announced() && has_rules()
}

/// Removes what [`install`] has added, if anything.
pub(crate) fn uninstall() {
    remove_rules();
    match Route::REDIRECTED_VIPS.change(Change::Remove) {
        Ok(()) | Err(Errno::SRCH) => {}
        Err(error) => tracing::warn!(%error, "failed to remove the routes for VIPs"),
    }
}

pub(super) fn remove_rules() {
    host::nft(&["-f", "-"], rules::DELETE_BOUND_OUTBOUNDS).ok();
}

//! Installation of the rules that redirect a host's traffic to its proxy, and the agent's check of them.
//!
//! All rules are in one nftables table, which is replaced or removed in one transaction. Routes
//! cover the VIPs, because the kernel routes a packet before it applies a rule.

mod args;
mod conntrack;
mod host;
mod inbounds;
pub(crate) mod ipv6;
mod neighbors;
pub(crate) mod pod;
mod rules;
mod stage;
pub(crate) mod vips;

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use higuma_model::spec::TransparentProxying;
use higuma_model::vip;
use higuma_serve::Readiness;
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

use crate::dns;
use crate::health::{is_listening, is_own_address};
use crate::ports::Listener;
use crate::routes::{Change, Route};
use args::PortRange;
pub use args::{InstallArgs, UninstallArgs};
pub(crate) use inbounds::{Inbounds, allow_syn_cookies};
use rules::{ACTIVE_PROBE_PORT, DnsCapture, Exclusions, INSTALLED_PROBE_PORT, Platform, Rules};
pub(crate) use stage::Stage;

/// The packaged unit that installs the rules at boot, and the file with its flags.
const UNIT: &str = "higuma-transparent-proxy.service";
const UNIT_ENVIRONMENT: &str = "/etc/higuma/transparent-proxy.env";

/// Redirection is immediate, so a slower connection was not redirected.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The component name in `/ready`.
const COMPONENT: &str = "redirection";

/// The result of a command: its output, and notes for the operator.
#[derive(Debug, Default)]
pub struct Outcome {
    pub output: String,
    pub notes: Vec<String>,
}

impl InstallArgs {
    /// Returns the flags with the packaged control planes' user excluded. Elsewhere, as in a container, that name or its
    /// ID may belong to an application.
    fn with_packaged_user(&self) -> Self {
        let mut args = self.clone();
        let user = neighbors::PACKAGED_USER;
        let is_listed = args.exclude_users.iter().any(|listed| listed == user);
        if !is_listed && has_unit() && host::uid(user).is_ok() {
            args.exclude_users.push(user.to_owned());
        }
        args
    }

    /// Returns whether these are the flags with which the unit restores the rules, at boot or after a firewall's reload.
    fn restores_rules(&self) -> bool {
        self.no_persist && !self.standby && !self.wait
    }

    fn rules(&self) -> Result<Rules> {
        let proxy_uid = host::uid(&self.proxy_user).context("--proxy-user")?;
        ensure!(
            proxy_uid != 0,
            "--proxy-user must not be root, whose traffic would bypass the mesh"
        );
        let (inbound, outbound) = (self.redirect_inbound_port, self.redirect_outbound_port);
        ensure!(
            inbound != outbound && ![inbound, outbound].contains(&self.dns_port),
            "--redirect-inbound-port, --redirect-outbound-port and --dns-port must differ"
        );
        let ssh = Vec::from_iter(host::ssh_ports().into_iter().filter(|_| !self.redirect_ssh));
        let is_own = |port: &u16| [inbound, outbound, self.dns_port].contains(port);
        if let Some(port) = ssh.iter().copied().find(is_own) {
            bail!("port {port} belongs to SSH: choose another port for the proxy");
        }
        ensure!(
            self.no_dns || !self.exclude_outbound_ports.contains(&PortRange(53, 53)),
            "--exclude-outbound-ports does not apply to DNS: use --no-dns instead of port 53"
        );
        let ports = self.exclude_inbound_ports.iter().copied();
        let users = self.exclude_users.iter().map(|user| host::uid(user));
        let is_local = |server: &SocketAddr| is_own_address(server.ip());
        let has_local_resolver = dns::configured_resolver().servers.iter().any(is_local);
        Ok(Rules {
            platform: if self.await_sidecar { Platform::Pod } else { Platform::Host },
            proxy_uid,
            redirects_inbound: !self.no_inbound,
            inbound_port: inbound,
            outbound_port: outbound,
            dns_port: self.dns_port,
            has_local_resolver,
            dns: match has_local_resolver {
                _ if self.no_dns => DnsCapture::None,
                true => DnsCapture::Local,
                false => DnsCapture::All,
            },
            inbound: Exclusions {
                ports: ports.chain(ssh.into_iter().map(|port| PortRange(port, port))).collect(),
                networks: self.exclude_inbound_networks.clone(),
            },
            outbound: Exclusions {
                ports: self.exclude_outbound_ports.iter().copied().collect(),
                networks: self.exclude_outbound_networks.clone(),
            },
            excluded_uids: users.collect::<Result<_>>().context("--exclude-users")?,
        })
    }

    /// Returns the flags as an environment file. It lists the SSH ports, which a boot cannot detect
    /// from a session.
    fn environment(&self, rules: &Rules) -> String {
        fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
            items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
        }
        let variables = [
            ("PROXY_USER", self.proxy_user.clone()),
            ("EXCLUDE_INBOUND_PORTS", list(&rules.inbound.ports)),
            ("EXCLUDE_OUTBOUND_PORTS", list(&rules.outbound.ports)),
            ("EXCLUDE_INBOUND_NETWORKS", list(&rules.inbound.networks)),
            ("EXCLUDE_OUTBOUND_NETWORKS", list(&rules.outbound.networks)),
            ("EXCLUDE_USERS", list(&self.exclude_users)),
            ("NO_INBOUND", self.no_inbound.to_string()),
            ("NO_DNS", self.no_dns.to_string()),
            ("REDIRECT_SSH", self.redirect_ssh.to_string()),
            ("REDIRECT_INBOUND_PORT", self.redirect_inbound_port.to_string()),
            ("REDIRECT_OUTBOUND_PORT", self.redirect_outbound_port.to_string()),
            ("DNS_PORT", self.dns_port.to_string()),
        ];
        let variables = variables.into_iter().filter(|(_, value)| !value.is_empty());
        variables.map(|(name, value)| format!("HIGUMA_{name}={value}\n")).collect()
    }
}

/// Installs or replaces the rules (`higuma install transparent-proxy`).
///
/// # Errors
/// Fails without changing the rules if a user, `nft` or a privilege is missing, Kuma's rules exist,
/// the host's network settings would break redirected calls, or `--wait` times out.
pub fn install(args: &InstallArgs) -> Result<Outcome> {
    let excludes_users = !args.exclude_users.is_empty();
    let args = &args.with_packaged_user();
    let rules = args.rules()?;
    let mut notes = neighbors::warnings(&rules);
    if rules.dns != DnsCapture::None && host::uses_nss_resolve() {
        notes.push(
            "warning: applications bypass DNS and will not resolve mesh names: remove `resolve \
             [!UNAVAIL=return]` from the hosts line of /etc/nsswitch.conf"
                .to_owned(),
        );
    }

    let servers = dns::configured_resolver().servers;
    let local_servers = servers.iter().filter(|server| is_own_address(server.ip()));
    if rules.dns == DnsCapture::Local && local_servers.count() > 1 && !excludes_users {
        notes.push(
            "warning: /etc/resolv.conf lists several resolvers on this host. If one forwards to \
             another, list its user in --exclude-users, or its queries will loop and time out"
                .to_owned(),
        );
    }

    if let Some(first) = servers.first()
        && rules.dns == DnsCapture::Local
        && !is_own_address(first.ip())
    {
        notes.push(format!(
            "warning: mesh names will not resolve. Only the queries to this host's own resolver can be \
             redirected, but /etc/resolv.conf lists {} before it: list the local one first, or not at all",
            first.ip()
        ));
    }

    let mut script = if args.standby { rules.standby_script() } else { rules.script() };
    for server in dns::resolver().servers {
        script += &rules::add_resolver(server.ip());
        if matches!(server.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local()) && !args.no_dns {
            notes.push(format!(
                "warning: queries to the link-local resolver {} cannot be redirected, and it knows no \
                 mesh names: list another resolver first in /etc/resolv.conf",
                server.ip()
            ));
        }
        if !args.no_dns && args.exclude_outbound_networks.iter().any(|it| it.contains(&server.ip()))
        {
            notes.push(format!(
                "warning: --exclude-outbound-networks includes the resolver {}, which knows no mesh names",
                server.ip()
            ));
        }
    }
    let full_script = format!("{script}{}", rules.firewall_script());
    if args.dry_run {
        let optional = if args.standby {
            String::new()
        } else {
            rules.optional_scripts(&host::tracking_timeouts()).concat()
        };
        let output = format!("{full_script}{optional}").trim_end().to_owned();
        return Ok(Outcome { output, notes });
    }

    host::check_privileges()?;
    host::check_no_kuma_rules()?;
    host::check_vips_are_unused()?;
    ensure!(
        !vips::is_in_use(),
        "a proxy with --bind-outbounds runs on this host, and the rules would take its calls: stop \
         it first. Nothing was changed"
    );
    match check_kernel_settings(&rules) {
        Ok(()) => {}
        // Without any rules, the applications would accept plaintext from anyone.
        Err(error) if args.restores_rules() => notes.push(format!("warning: {error}")),
        Err(error) => bail!("{error}. Nothing was changed"),
    }
    if args.standby && host::redirects_traffic() {
        let output = "transparent proxy is already installed, so nothing was changed".to_owned();
        return Ok(Outcome { output, notes });
    }
    if rules.redirects_inbound && host::forwards_ports()? {
        notes.push(
            "warning: this host forwards ports. Those that are inbounds will go to the proxy, so the \
             firewall's input rules apply to them instead of its forward rules, such as DOCKER-USER. \
             Their containers will see all callers as their network's gateway, so they must not trust it. \
             Strict mTLS closes the others, unless --exclude-inbound-ports lists them. With restricted \
             passthrough, list the containers' networks in --exclude-outbound-networks"
                .to_owned(),
        );
    }
    if rules.redirects_inbound && host::skips_tracking()? {
        notes.push(
            "warning: this host has notrack rules, which will no longer apply to the inbounds' ports. \
             The firewall must accept their connections as new and established, not only as untracked \
             or through a SYN proxy"
                .to_owned(),
        );
    }
    if !args.exclude_inbound_networks.is_empty() {
        notes.push(
            "warning: with mTLS, calls from a proxy or a zone ingress in --exclude-inbound-networks \
             will fail, because they reach the application encrypted. List only hosts outside the mesh"
                .to_owned(),
        );
    }
    if host::filters_by_owner()? {
        notes.push(format!(
            "warning: this host has rules for specific users or groups. The proxy repeats an \
             application's connections as user {}, so allow that user the same destinations, or \
             list users with their own routes or source addresses in --exclude-users. Rules \
             that accept all loopback traffic let any user call mesh names: first reject 240.0.0.0/4 \
             for those who must not",
            args.proxy_user
        ));
    }
    if args.wait {
        Stage::Serving.wait_for_start(rules.proxy_uid).context(
            "no proxy listens, so nothing was changed: run this command with --standby, then start \
             the proxy and check its log",
        )?;
    }

    // A proxy with `--bind-outbounds` leaves these behind if it crashes.
    if rules.platform == Platform::Host {
        vips::remove_rules();
    }
    let added = match Route::REDIRECTED_VIPS.change(Change::Add) {
        Err(Errno::EXIST) => false,
        result => result.map(|()| true).context("failed to add the route for VIPs; is `lo` up?")?,
    };
    let mut result = host::nft(&["-f", "-"], &full_script);
    // The chains of another version may have other hooks.
    if result.is_err() {
        result = host::nft(&["-f", "-"], &format!("{}{full_script}", rules::DELETE));
    }
    // Some kernels do not let rules rewrite packets, for example in a user namespace.
    if result.is_err() {
        result = host::nft(&["-f", "-"], &script);
        notes.push(format!(
            "warning: a firewall on this host sees the proxy's ports instead of the original ones: \
             allow inbound port {}, and outbound ports {} and {} on loopback addresses",
            rules.inbound_port, rules.outbound_port, rules.dns_port
        ));
    }
    if let Err(error) = result {
        added.then(|| Route::REDIRECTED_VIPS.change(Change::Remove)).transpose()?;
        return Err(error.context("nothing was changed"));
    }
    Route::FORMER_REDIRECTED_VIPS.change(Change::Remove).ok();
    if ipv6::check_loopback().is_ok() {
        ipv6::add_route().context("the rules are installed, but IPv6 calls can fail")?;
    }

    if rules.platform == Platform::Host && !Stage::Serving.is_announced(rules.proxy_uid)? {
        host::nft(&["-f", "-"], rules::FORGET_MODE)?;
    }

    if args.standby {
        if rules.redirects_inbound {
            notes.push(
                "Applications will see the callers of their inbounds as 127.0.0.6, or 100::6 over IPv6. \
                 First admit that address wherever they admit callers by theirs, as in pg_hba.conf."
                    .to_owned(),
            );
        }
        notes.push(format!(
            "Start `higuma dp run` as user {}, then repeat this command with --wait instead of \
             --standby.",
            args.proxy_user
        ));
        return Ok(Outcome { output: "transparent proxy on standby".to_owned(), notes });
    }
    install_optional(&rules, |script| host::nft(&["-f", "-"], script));
    if !args.no_persist && has_unit() {
        let previous = std::fs::read_to_string(UNIT_ENVIRONMENT).unwrap_or_default();
        let environment = args.environment(&rules);
        persist(&environment).context("the rules are installed only until a reboot")?;
        notes.extend(replaced_settings(&previous, &environment));
        notes.push(format!("{UNIT} restores the rules at boot."));
    } else if !args.no_persist {
        notes.push("The rules last until this host or container restarts.".to_owned());
    }
    if args.wait && Stage::Joining.wait_for_end(rules.proxy_uid).is_err() {
        notes.push(
            "warning: the proxy finds its application unhealthy on at least one inbound, so the mesh does \
             not call that yet. If the application does run, its other callers fail from now on too, as when \
             the host redirects that port to another one. The proxy's log says why"
                .to_owned(),
        );
    }
    if args.await_sidecar {
        notes.push("Waiting for the container kuma-sidecar: see its log.".to_owned());
    } else if !args.wait {
        let user = &args.proxy_user;
        notes.push(format!("Connections fail unless `higuma dp run` runs as user {user}."));
    }
    Ok(Outcome { output: "transparent proxy installed".to_owned(), notes })
}

/// Fails if a sysctl would break some of the redirected calls.
fn check_kernel_settings(rules: &Rules) -> Result<()> {
    ipv6::check_loopback()?;
    if rules.platform == Platform::Host {
        host::check_syn_cookies()?;
    }
    Ok(())
}

/// Adds those of the optional rules that the kernel supports. `load` runs a script with `nft`.
fn install_optional(rules: &Rules, load: impl Fn(&str) -> Result<String>) {
    let scripts = rules.optional_scripts(&host::tracking_timeouts());
    if load(&scripts.concat()).is_err() {
        for script in scripts {
            drop(load(&script));
        }
    }
}

/// Waits until a pod's sidecar is ready, after [`install`].
///
/// # Errors
/// Fails if the proxy's user is unknown.
pub async fn wait_for_sidecar(args: &InstallArgs) -> Result<()> {
    pod::wait_for_sidecar(host::uid(&args.proxy_user)?).await
}

/// Removes what [`install`] added (`higuma uninstall transparent-proxy`).
///
/// # Errors
/// Fails if `nft` or a privilege is missing, or `--wait` times out. With `--wait`, it also fails after the removal if
/// the zone has not confirmed that the proxy left. So it does if the host's saved firewall would restore the rules.
pub fn uninstall(args: &UninstallArgs) -> Result<Outcome> {
    if args.dry_run {
        return Ok(Outcome { output: rules::DELETE.trim_end().to_owned(), notes: Vec::new() });
    }
    host::check_privileges()?;
    let existed = host::has_table()?;
    let was_redirecting = host::redirects_traffic();
    let mut ending = if existed { end_redirection(args)? } else { Ending::default() };

    disable_unit()?;
    host::nft(&["-f", "-"], rules::DELETE)?;
    ipv6::remove_route();
    Route::FORMER_REDIRECTED_VIPS.change(Change::Remove).ok();
    if !vips::is_in_use() {
        match Route::REDIRECTED_VIPS.change(Change::Remove) {
            Err(Errno::SRCH) => {}
            result => result.context("failed to remove the route for VIPs")?,
        }
    }
    if args.wait && !ending.has_proxy_left {
        let problem = "the zone has not confirmed that a proxy of this host left the mesh. If one crashed or \
                       could not reach the zone, calls to its services can fail while `higuma inspect \
                       dataplanes` lists it: run `higuma delete dataplane NAME` at its zone. Otherwise, \
                       `higuma check` names the proxies and zones that may still call it";
        ensure!(!was_redirecting, "the rules were removed, but {problem}");
        ending.notes.push(format!("warning: no traffic was redirected, but {problem}"));
    }
    if let Some(file) = host::find_saved_rules(&host::SAVED_FIREWALLS) {
        bail!(
            "the rules were removed, but {} has a copy, which would cut this host off at the next \
             reload or boot: delete the table `inet higuma` from that file",
            file.display()
        );
    }

    if args.wait && ending.has_proxy_left {
        let note = "This zone no longer calls the proxy. For other zones, run `higuma wait` at the global.";
        ending.notes.push(note.to_owned());
    }

    let output = if existed { "removed" } else { "was not installed" };
    Ok(Outcome { output: format!("transparent proxy {output}"), notes: ending.notes })
}

/// The result of [`end_redirection`].
#[derive(Default)]
struct Ending {
    notes: Vec<String>,
    /// Whether the zone has confirmed the proxy's departure.
    has_proxy_left: bool,
}

/// Stops redirecting, so that the table can be removed.
fn end_redirection(args: &UninstallArgs) -> Result<Ending> {
    let proxy_uid = if args.wait { Some(host::proxy_uid()?) } else { None };
    let mut notes = vec!["Applications now accept connections without mTLS.".to_owned()];
    if let Some(uid) = proxy_uid {
        let left = Stage::Serving.wait_for_end(uid);
        left.context("the proxy is still in the mesh, so nothing was changed: stop it")?;
    }
    let has_proxy_left = host::has_proxy_left();
    host::nft(&["-f", "-"], &rules::stop_redirecting())?;
    // Traffic works from here on, so nobody would notice an interruption until a boot restored the rules. The caller
    // repeats this, and reports an error.
    drop(disable_unit());

    if let Some(uid) = proxy_uid {
        let exited = Stage::Draining.wait_for_end(uid);
        exited.context("redirection has ended, but the proxy still drains: repeat this command")?;
    } else {
        notes.push("Stop the proxy if it still runs.".to_owned());
    }

    if let Err(error) = conntrack::delete_dns_entries() {
        notes.push(format!(
            "warning: some DNS queries may fail for two minutes, because their connection \
             tracking entries were not deleted: {error}"
        ));
    }
    Ok(Ending { notes, has_proxy_left })
}

/// Returns whether systemd has the unit, and would run it in this network namespace.
fn has_unit() -> bool {
    let namespace = |process| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    Path::new("/run/systemd/system").exists()
        && namespace("self") == namespace("1")
        && matches!(host::run("systemctl", &["cat", UNIT], ""), Ok(Some(_)))
}

/// Undoes [`persist`].
fn disable_unit() -> Result<()> {
    if Path::new(UNIT_ENVIRONMENT).exists() && has_unit() {
        host::run("systemctl", &["disable", UNIT], "")?;
        std::fs::remove_file(UNIT_ENVIRONMENT).context(UNIT_ENVIRONMENT)?;
    }
    Ok(())
}

/// Returns a warning if the `previous` environment of the unit has settings that the `current` one lacks.
fn replaced_settings(previous: &str, current: &str) -> Option<String> {
    let is_replaced = |setting: &&str| !current.lines().any(|line| line == *setting);
    let settings = previous.lines().filter(|line| line.starts_with("HIGUMA_"));
    let replaced = Vec::from_iter(settings.filter(is_replaced));
    if replaced.is_empty() {
        return None;
    }

    Some(format!(
        "warning: this replaced the previous settings {}. To keep them, repeat this command with \
         their flags",
        replaced.join(" ")
    ))
}

fn persist(environment: &str) -> Result<()> {
    let (path, temporary) = (Path::new(UNIT_ENVIRONMENT), format!("{UNIT_ENVIRONMENT}.new"));
    path.parent().map(std::fs::create_dir_all).transpose()?;
    std::fs::write(&temporary, environment).and_then(|()| std::fs::rename(&temporary, path))?;
    host::run("systemctl", &["enable", UNIT], "").map(drop)
}

/// Checks that the rules are installed for these ports, and that they exempt this process.
///
/// # Errors
/// The proxy's own connections would be redirected to it, or nothing would be.
pub(crate) async fn check(settings: &TransparentProxying, dns_port: u16) -> Result<()> {
    let ports = [
        ("--redirect-inbound-port", settings.redirect_port_inbound),
        ("--redirect-outbound-port", settings.redirect_port_outbound),
        ("--dns-port", dns_port),
    ];
    let addresses = ports.map(|(_, port)| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    // A draining predecessor listens instead, and a port conflict is reported later.
    let _listeners = addresses.map(|address| (!is_listening(address)).then(|| listen(address)));
    check_exempt(INSTALLED_PROBE_PORT).await?;
    for ((flag, port), address) in ports.into_iter().zip(addresses) {
        ensure!(
            !matches!(probe(address).await, Some(Ok(()))),
            "the host does not redirect traffic to port {port}: run `higuma install \
             transparent-proxy` with {flag} {port}"
        );
    }
    Ok(())
}

/// Warns a proxy that is not transparent if another one on its host is, and would get its connections.
pub(crate) async fn warn_if_redirected(listeners: &[Listener]) {
    let exempt = Stage::Serving.users().unwrap_or_default();
    let Some(uid) = exempt.first() else { return };
    if !exempt.contains(&rustix::process::geteuid().as_raw()) {
        tracing::warn!(
            "this host has a transparent proxy, so calls through this proxy fail with mTLS or restricted \
             passthrough: run it as user {uid}, and list its ports in --exclude-inbound-ports"
        );
        return;
    }

    for Listener { address, .. } in listeners {
        if !address.ip().is_loopback() && find_bypass(address.port()).await.is_none() {
            tracing::warn!(
                "this host has a transparent proxy, so strict mTLS closes port {}: run `higuma install \
                 transparent-proxy` again, and list it in --exclude-inbound-ports",
                address.port()
            );
        }
    }
}

/// Returns whether the rules are installed and not on standby.
pub(crate) async fn is_active() -> bool {
    check_exempt(ACTIVE_PROBE_PORT).await.is_ok()
}

/// Waits while the rules are on standby, and reports that in the log and in `readiness`.
pub(crate) async fn wait_until_active(readiness: &watch::Sender<Readiness>) {
    if is_active().await {
        return;
    }

    let reason = "traffic is not redirected yet: run `higuma install transparent-proxy --wait`";
    tracing::info!("{reason}");
    readiness.send_modify(|readiness| readiness.wait(COMPONENT, reason));
    while !is_active().await {
        tokio::time::sleep(PROBE_TIMEOUT).await;
    }
    readiness.send_modify(|readiness| readiness.done(COMPONENT));
}

/// Reports in the log and in `readiness` whenever the rules are missing, or cannot carry IPv6.
pub(crate) async fn monitor(
    readiness: &watch::Sender<Readiness>,
    families: ipv6::Families,
) -> Infallible {
    let mut reported = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let problem = find_problem(families).await;
        if problem == reported {
            continue;
        }

        match &problem {
            Some(problem) => {
                tracing::error!("{problem}");
                readiness.send_modify(|readiness| readiness.wait(COMPONENT, problem));
            }
            None => {
                tracing::info!("the host redirects traffic again");
                readiness.send_modify(|readiness| readiness.done(COMPONENT));
            }
        }
        reported = problem;
    }
}

async fn find_problem(families: ipv6::Families) -> Option<String> {
    if let Err(error) = check_exempt(ACTIVE_PROBE_PORT).await {
        return Some(format!("traffic bypasses mTLS and permissions: {error}"));
    }

    let fault = ipv6::check_host(families).await.err()?;
    Some(format!("IPv6 calls fail, because {fault}"))
}

/// The reason that the connections to an inbound do not pass through the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Bypass {
    #[error("the host has lost its redirect rules")]
    NoRules,
    #[error("the host no longer has its address: restart the proxy to register the new one")]
    LostAddress,
    #[error(
        "the host no longer has its serviceAddress: restart the proxy to call it on another host"
    )]
    LostServiceAddress,
    #[error(
        "the redirect rules exclude its port: remove the inbound, or run `higuma install \
         transparent-proxy` without --no-inbound, and without that port in --exclude-inbound-ports"
    )]
    Excluded,
    #[error(transparent)]
    Ipv6(ipv6::Fault),
}

/// Returns why the connections to an inbound's `port` bypass the proxy, or `None` if there is no sign that they do.
pub(crate) async fn find_bypass(port: u16) -> Option<Bypass> {
    let result = probe((rules::INBOUND_PROBE_ADDRESS, port).into()).await;
    if matches!(result, Some(Err(error)) if error.kind() != ErrorKind::NetworkUnreachable) {
        return None;
    }
    Some(if is_active().await { Bypass::Excluded } else { Bypass::NoRules })
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(1)
}

/// Returns `None` on a timeout.
async fn probe(address: SocketAddr) -> Option<std::io::Result<()>> {
    let connected = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
    Some(connected.ok()?.map(drop))
}

/// Connects to a VIP, which the rules refuse only for the proxy's user.
async fn check_exempt(port: u16) -> Result<()> {
    let uid = rustix::process::geteuid().as_raw();
    match probe((vip::RANGE.0, port).into()).await {
        Some(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        _ => bail!(
            "the Dataplane uses transparent proxying, but the host does not redirect traffic to \
             user {uid}: run `higuma install transparent-proxy --proxy-user USER`, and this proxy \
             as that user. The firewall must accept loopback traffic, also from 240.0.0.0/4"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_settings_that_an_installation_replaces() {
        let plain = "HIGUMA_PROXY_USER=higuma\n";
        let excluding = "HIGUMA_PROXY_USER=higuma\nHIGUMA_EXCLUDE_USERS=backup\n";
        assert_eq!(replaced_settings("", plain), None);
        assert_eq!(replaced_settings(plain, excluding), None);

        let warning = replaced_settings(excluding, plain).unwrap();
        assert!(warning.contains("settings HIGUMA_EXCLUDE_USERS=backup."), "{warning}");
    }
}

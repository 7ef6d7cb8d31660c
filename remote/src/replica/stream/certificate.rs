//! Issues and renews the certificate of a stream's proxy.

use higuma_xds::{Proxy, ProxyConfig, ProxyKind, ResourceType, Versions, configure_with, secrets};
use tonic::Status;

use super::ProxyStream;
use crate::replica::clock::ProxyClock;
use crate::replica::credential::{Conditions, Credential, IssueError};
use crate::view::View;
use crate::zone::now;

impl ProxyStream {
    /// Renews a certificate that is due, and updates the clock skew warning. An error closes the stream.
    pub(super) fn renew(&mut self) -> Result<(), Status> {
        let due =
            self.credentials.iter().any(|(_, credential)| credential.is_due(self.conditions()));
        // Other proxies may have made room.
        let is_reduced = self.proxy.reduction.is_some() || self.is_over_quota;
        if due || is_reduced || self.withheld || self.skew != self.current_skew() {
            self.request_plan();
        }
        // The proxy's clock may have been set since it was read. A new stream brings a new reading.
        let stale = self.connection.clock().filter(|clock| clock.is_stale());
        if stale.is_some_and(|clock| self.withheld || clock.predates_jump(now())) {
            return Err(Status::unavailable("clock skew: reconnect to report the current time"));
        }
        Ok(())
    }

    pub(super) fn current_skew(&self) -> Option<String> {
        self.connection.clock()?.skew(now())
    }

    fn conditions(&self) -> Conditions {
        let now = now();
        let proxy_now = self.connection.clock().map_or(now, ProxyClock::now);
        Conditions { now, proxy_now, resumed: self.resumed, degraded: self.zone.is_degraded() }
    }

    /// Updates the certificates, CAs and revocation lists that the proxy already has. Its next plan reports any error.
    pub(super) fn send_certificates(&mut self, view: &View) {
        self.verified = self.connection.verified().unwrap_or_else(|| self.verified.clone());
        if self.reauthenticate().is_err() {
            return;
        }

        let conditions = self.conditions();
        for (mesh, credential) in &mut self.credentials {
            let issued = Credential::for_proxy(
                &view.snapshot,
                (&self.proxy.zone, mesh),
                &self.verified,
                Some(credential),
                conditions,
            );
            match issued {
                Ok(Some(issued)) => *credential = issued,
                Err(IssueError::ClockSkew { retained }) => credential.identity = *retained,
                Ok(None) | Err(_) => continue,
            }

            let identity = match self.proxy.kind {
                ProxyKind::Egress => credential.identity.for_egress(),
                ProxyKind::Sidecar | ProxyKind::Ingress => credential.identity.clone(),
            };
            let updates =
                secrets(mesh, &identity).into_iter().map(|secret| (ResourceType::Secret, secret));
            self.out.extend(self.session.on_update(updates, Versions::default()));
        }
    }

    /// Generates the configuration with the proxy's certificates. Also returns why any could not be issued.
    pub(super) fn configure(&mut self, view: &View) -> (ProxyConfig, Vec<String>) {
        // The previous credentials must survive an interrupted plan.
        let previous = &self.credentials;
        let mut credentials = Vec::new();
        let conditions = self.conditions();
        let (mut errors, Proxy { key, zone, .. }) = (Vec::new(), &self.proxy);
        self.withheld = false;
        let configured = configure_with(&view.world, &self.proxy, |mesh| {
            let previous = previous.iter().find(|(own, _)| own == mesh).map(|(_, it)| it);
            let issued = Credential::for_proxy(
                &view.snapshot,
                (zone, mesh),
                &self.verified,
                previous,
                conditions,
            );
            let mut retained = None;
            let mut credential = issued.unwrap_or_else(|error| {
                tracing::warn!(proxy = %key, %error, "failed to issue certificate");
                errors.push(error.to_string());
                if let IssueError::ClockSkew { retained: identity } = error {
                    (self.withheld, retained) = (true, Some(*identity));
                }
                previous.cloned()
            });
            if let Some((credential, retained)) = credential.as_mut().zip(retained.clone()) {
                credential.identity = retained;
            }
            let identity = retained.or_else(|| Some(credential.as_ref()?.identity.clone()));
            credentials.reserve_exact(1);
            credentials.extend(credential.map(|credential| (mesh.clone(), credential)));
            identity.unwrap_or_default()
        });

        self.credentials = credentials;
        self.agent
            .set_certificate(self.credentials.first().map(|(_, it)| &it.identity.cert_chain_pem));
        (configured, errors)
    }
}

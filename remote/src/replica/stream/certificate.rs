//! Issues and renews the certificate of a stream's proxy.

use higuma_xds::{Identity, ProxyKind};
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
            self.credential.as_ref().is_some_and(|credential| credential.is_due(self.conditions()));
        if due || self.withheld || self.skew != self.current_skew() {
            self.generate();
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

    /// Returns the proxy's certificate, and the error if a new one could not be issued.
    pub(super) fn identity(&mut self, view: &View) -> (Identity, Option<String>) {
        if self.proxy.kind == ProxyKind::Ingress {
            return (Identity::default(), None);
        }
        let (previous, conditions) = (self.credential.take(), self.conditions());
        let key = &self.proxy.key;
        let mut issue_error = None;
        let zone = &self.proxy.zone;
        let issued = Credential::for_proxy(
            &view.snapshot,
            zone,
            &self.verified,
            previous.as_ref(),
            conditions,
        );
        self.withheld = matches!(issued, Err(IssueError::ClockSkew { .. }));
        match issued {
            Ok(credential) => self.credential = credential,
            Err(error) => {
                tracing::warn!(proxy = %key, %error, "failed to issue certificate");
                issue_error = Some(error.to_string());
                self.credential = previous;
                if let IssueError::ClockSkew { retained } = error {
                    if let Some(credential) = &mut self.credential {
                        credential.identity = Identity::clone(&retained);
                    }
                    return (*retained, issue_error);
                }
            }
        }
        let identity = self.credential.as_ref().map(|credential| credential.identity.clone());
        (identity.unwrap_or_default(), issue_error)
    }
}

//! Rejects Raft peers whose zone certificate is revoked in this member's own state.
//!
//! The check runs before every read and write rather than in a background task. Nothing that is
//! proposed after a revocation was applied, such as the zone's new CAs, can reach a revoked peer.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use higuma_model::{Key, Snapshot, ZoneRevocations, zone_from_uri};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::tls::uris;
use crate::options::RevocationCheck;

/// The state that revocations are read from. It is set before Raft starts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Revocations(Arc<OnceLock<watch::Receiver<Arc<Snapshot>>>>);

impl Revocations {
    pub(crate) fn read_from(&self, snapshots: watch::Receiver<Arc<Snapshot>>) {
        self.0.get_or_init(|| snapshots);
    }

    /// Returns the check for inbound connections.
    pub(crate) fn check(self) -> RevocationCheck {
        Arc::new(move |certificate| self.watch(certificate))
    }

    /// Returns a function that reports whether `certificate` is currently revoked.
    pub(super) fn watch(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Box<dyn FnMut() -> bool + Send> {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
            return Box::new(|| true);
        };
        let serial: String =
            parsed.serial.to_bytes_be().iter().map(|b| format!("{b:02x}")).collect();
        let not_before = parsed.validity().not_before.timestamp();
        let uris = uris(certificate);
        // For each zone: the version of its revocations that the certificate last passed.
        let mut zones: Vec<(String, Key, Option<u64>)> =
            (uris.iter().filter_map(|uri| zone_from_uri(uri)))
                .map(|zone| (zone.to_owned(), ZoneRevocations::key(zone), None))
                .collect();
        let source = self.0.clone();
        Box::new(move || {
            let Some(snapshots) = source.get() else { return false };
            zones.iter_mut().any(|(zone, key, passed)| {
                let state = snapshots.borrow();
                let version = state.get(key).map(|stored| stored.modified_at);
                if version != *passed
                    && ZoneRevocations::load(&state, zone).covers(&serial, not_before)
                {
                    return true;
                }
                *passed = version;
                false
            })
        })
    }
}

/// An outbound connection that fails once the server's certificate is revoked.
pub(crate) struct Revocable<S> {
    pub(super) stream: S,
    pub(super) is_revoked: Box<dyn FnMut() -> bool + Send>,
}

impl<S: Unpin> Revocable<S> {
    pub(super) fn verified(&mut self) -> io::Result<Pin<&mut S>> {
        if (self.is_revoked)() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the peer's certificate is revoked: install a new one from `higuma generate \
                 cluster-tls --renew`, or remove the peer with `higuma cluster remove`",
            ));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().verified()?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().verified()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().verified()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

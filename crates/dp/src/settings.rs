//! Settings derived from the flags and the document, validated before startup.

use std::net::{Ipv4Addr, SocketAddr};

use crate::{ControlPlane, ProxyArgs, ProxyDocument};

/// The validated settings of a proxy.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) control_plane: ControlPlane,
    /// The TCP address of Envoy's admin interface, if one was requested.
    pub(crate) admin: Option<SocketAddr>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error(
        "--admin: {0} is not a loopback address, and Envoy's admin interface has no \
         authentication: use 127.0.0.1:PORT"
    )]
    NotLoopback(SocketAddr),
    #[error("--admin: {0} has no port: use 127.0.0.1:PORT")]
    NoPort(SocketAddr),
    #[error("--admin port {flag} conflicts with networking.admin.port {document}: set only one")]
    PortMismatch { flag: u16, document: u16 },
}

impl Settings {
    pub(crate) fn new(args: &ProxyArgs, document: &ProxyDocument) -> anyhow::Result<Self> {
        let admin = admin_address(args.admin, document.admin_port())?;
        let certificate = args.certificate.as_ref();
        let mut control_plane =
            ControlPlane::new(&args.cp, args.tls_ca.as_ref(), args.plaintext, certificate)?;
        if let Some(file) = &args.token_file {
            control_plane = control_plane.with_token(file)?;
        }
        Ok(Self { control_plane, admin })
    }
}

fn admin_address(
    flag: Option<SocketAddr>,
    document: Option<u16>,
) -> Result<Option<SocketAddr>, AdminError> {
    match (flag, document) {
        (Some(flag), _) if !flag.ip().to_canonical().is_loopback() => {
            Err(AdminError::NotLoopback(flag))
        }
        (Some(flag), _) if flag.port() == 0 => Err(AdminError::NoPort(flag)),
        (Some(flag), Some(document)) if flag.port() != document => {
            Err(AdminError::PortMismatch { flag: flag.port(), document })
        }
        (Some(flag), _) => Ok(Some(flag)),
        (None, port) => Ok(port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_admin_address() {
        struct Case {
            flag: Option<&'static str>,
            document: Option<u16>,
            want: &'static str,
        }
        let case = |flag, document, want| Case { flag, document, want };
        for case in [
            case(None, None, "no port"),
            case(None, Some(9910), "127.0.0.1:9910"),
            case(Some("127.0.0.5:9902"), None, "127.0.0.5:9902"),
            case(Some("127.0.0.5:9902"), Some(9902), "127.0.0.5:9902"),
            case(Some("[::1]:9902"), None, "[::1]:9902"),
            case(
                Some("127.0.0.1:9902"),
                Some(9901),
                "--admin port 9902 conflicts with networking.admin.port 9901: set only one",
            ),
            case(
                Some("0.0.0.0:9901"),
                None,
                "--admin: 0.0.0.0:9901 is not a loopback address, and Envoy's admin \
                 interface has no authentication: use 127.0.0.1:PORT",
            ),
            case(Some("127.0.0.1:0"), None, "--admin: 127.0.0.1:0 has no port: use 127.0.0.1:PORT"),
        ] {
            let flag = case.flag.map(|flag| flag.parse().expect("address"));
            let got = match admin_address(flag, case.document) {
                Ok(Some(address)) => address.to_string(),
                Ok(None) => "no port".to_owned(),
                Err(error) => error.to_string(),
            };
            assert_eq!(got, case.want);
        }
    }
}

//! Extraction of the names that an xDS resource refers to.
//!
//! Fields are read by number from the encoded resource. Decoding whole resources in thousands of
//! clients would take CPU time from the control plane under benchmark.

use anyhow::{Context as _, Result};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::XdsType::{self, Cluster, Endpoints, Filter, Listener, Route, Secret};

/// Returns the type and name of each resource that the resource `name` depends on.
pub(super) fn references<'a>(
    kind: XdsType,
    name: &'a str,
    body: &'a [u8],
) -> Result<Vec<(XdsType, &'a str)>> {
    let mut found = References(Vec::new());
    match kind {
        Cluster => {
            visit(body, &[3], &mut |_| found.add(Endpoints, name.as_bytes(), &[]))?; // eds_cluster_config
            visit(body, &[24], &mut |socket| found.transport_socket(socket))?;
        }
        Listener => visit(body, &[3], &mut |chain| found.filter_chain(chain))?,
        // virtual_hosts.routes.route
        Route => visit(body, &[2, 3, 2], &mut |action| {
            found.add(Cluster, action, &[1])?; // cluster
            found.add(Cluster, action, &[3, 1, 1]) // weighted_clusters.clusters.name
        })?,
        Filter => visit(body, &[2], &mut |any| found.typed_config(any))?,
        Endpoints | Secret => {}
    }
    // Unmatched connections at an ingress, and traffic without a backend, are sent to clusters that
    // never exist.
    found.0.retain(|reference| !matches!(reference, (Cluster, "unknown-sni" | "no-backend|")));
    Ok(found.0)
}

struct References<'a>(Vec<(XdsType, &'a str)>);

impl<'a> References<'a> {
    fn add(&mut self, kind: XdsType, message: &'a [u8], path: &[u32]) -> Result<()> {
        visit(message, path, &mut |name| {
            self.0.push((kind, str::from_utf8(name)?));
            Ok(())
        })
    }

    fn filter_chain(&mut self, chain: &'a [u8]) -> Result<()> {
        visit(chain, &[6], &mut |socket| self.transport_socket(socket))?;
        visit(chain, &[3], &mut |filter| {
            visit(filter, &[5], &mut |_| self.add(Filter, filter, &[1]))?; // config_discovery, name
            visit(filter, &[4], &mut |any| self.typed_config(any))
        })
    }

    fn transport_socket(&mut self, socket: &'a [u8]) -> Result<()> {
        // typed_config.value.common_tls_context
        visit(socket, &[3, 2, 1], &mut |tls| {
            self.add(Secret, tls, &[6, 1])?; // tls_certificate_sds_secret_configs.name
            self.add(Secret, tls, &[8, 2, 1]) // the SDS name in combined_validation_context
        })
    }

    fn typed_config(&mut self, any: &'a [u8]) -> Result<()> {
        visit(any, &[1], &mut |type_url| {
            if type_url.ends_with(b".HttpConnectionManager") {
                self.add(Route, any, &[2, 3, 2])?; // value.rds.route_config_name
            } else if type_url.ends_with(b".TcpProxy") {
                self.add(Cluster, any, &[2, 2])?; // value.cluster
                self.add(Cluster, any, &[2, 10, 1, 1])?; // value.weighted_clusters.clusters.name
            }
            Ok(())
        })
    }
}

/// Calls `visitor` with each string or message at a path of protobuf field numbers.
fn visit<'a>(
    mut message: &'a [u8],
    path: &[u32],
    visitor: &mut dyn FnMut(&'a [u8]) -> Result<()>,
) -> Result<()> {
    let Some((first, rest)) = path.split_first() else { return visitor(message) };
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        if number == *first && wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut message)?)?;
            visit(message.split_off(..length).context("truncated resource")?, rest, visitor)?;
        } else {
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        }
    }
    Ok(())
}

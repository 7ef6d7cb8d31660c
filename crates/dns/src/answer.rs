//! Pure query resolution.

use std::net::Ipv4Addr;

use higuma_model::vip::is_mesh_name;

use crate::NameTable;

/// A DNS query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Query<'a> {
    /// Case-insensitive, with an optional trailing dot.
    pub name: &'a str,
    pub query_type: QueryType,
}

/// The requested record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses. Also used for `ANY`.
    A,
    /// IPv6 addresses, and the other records that could lead a client to an address: `CNAME`, `HTTPS` and `SVCB`.
    Aaaa,
    /// Any other type. `.mesh` names have no such records, and those of other names are in their own domain.
    Other,
}

/// The result of resolving a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Address(Ipv4Addr),
    /// The name exists but has no records of this type (NODATA). Answering an AAAA query with
    /// `NXDOMAIN` would make resolvers discard the A record too.
    Empty,
    /// `NXDOMAIN`.
    NoSuchName,
    /// The `.mesh` names are not loaded yet: `SERVFAIL`.
    NotReady,
    /// The name is unknown and outside `.mesh` and `.mesh.local`, and must be forwarded upstream.
    Forward,
}

/// Answers one question.
///
/// ```
/// use higuma_dns::{Answer, NameTable, Query, QueryType, answer};
///
/// let query = |name| Query { name, query_type: QueryType::A };
/// assert_eq!(answer(&NameTable::default(), &query("web.mesh")), Answer::NoSuchName);
/// assert_eq!(answer(&NameTable::default(), &query("example.org.")), Answer::Forward);
/// ```
pub fn answer(names: &NameTable, query: &Query<'_>) -> Answer {
    let name = query.name.strip_suffix('.').unwrap_or(query.name).to_ascii_lowercase();
    let is_known = query.query_type != QueryType::Other && names.address(&name).is_some();
    if !is_mesh_name(&name) && !is_known {
        return Answer::Forward;
    }
    if names.is_unloaded() {
        return Answer::NotReady;
    }
    match names.address(&name) {
        Some(address) if query.query_type == QueryType::A => Answer::Address(address),
        _ if names.exists(&name) => Answer::Empty,
        _ => Answer::NoSuchName,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use higuma_model::spec::{SERVICE_TAG, Vip};
    use higuma_model::testing::{self, dataplane, snapshot, zone_ingress};
    use higuma_model::vip::{self, Claims};
    use higuma_model::{Kind, Owner, Snapshot};

    use super::*;

    /// Builds a snapshot with VIPs for `services`. The last service is in another zone.
    fn state(services: &[&str]) -> Snapshot {
        let (remote, local) = services.split_last().unwrap();
        let mut state = snapshot([zone_ingress("west-1")
            .available("default", &[(SERVICE_TAG, remote)], 1)
            .resource(Owner::zone("west"), 1)]);
        for service in local {
            let proxy = dataplane(&format!("{}-1", service.to_ascii_lowercase()));
            let proxy = proxy.tag(SERVICE_TAG, service).inbound(80);
            state.put(Arc::new(proxy.resource(Owner::zone("east"), 2)));
        }
        let existing = std::iter::empty();
        for (hostname, vip) in vip::changes(
            existing,
            &Claims::from_services(&vip::Services::from_snapshot(&state)),
            |_| true,
        )
        .puts
        {
            state.put(Arc::new(testing::vip(&hostname, vip.address, "east", 3)));
        }
        state
    }

    #[test]
    fn resolves_names() {
        struct Case(&'static str, QueryType, &'static str);
        let state = state(&["web", "Shop", "demo_default_svc_80", "a_b.c", "a.b_c", "billing"]);
        let names = NameTable::from_snapshot(&state, &[]);
        for Case(name, query_type, expected) in [
            Case("web.mesh", QueryType::A, "address of web.mesh"),
            Case("web.mesh.", QueryType::A, "address of web.mesh"),
            Case("WEB.Mesh.", QueryType::A, "address of web.mesh"),
            Case("shop.mesh", QueryType::A, "address of shop.mesh"),
            Case("billing.mesh", QueryType::A, "address of billing.mesh"),
            Case("web.mesh", QueryType::Aaaa, "empty"),
            Case("web.mesh.", QueryType::Other, "empty"),
            Case("demo_default_svc_80.mesh", QueryType::A, "address of demo_default_svc_80.mesh"),
            Case("demo.default.svc.80.mesh", QueryType::A, "address of demo.default.svc.80.mesh"),
            Case("default.svc.80.mesh", QueryType::A, "empty"),
            Case("80.mesh", QueryType::Aaaa, "empty"),
            Case("default.svc.mesh", QueryType::A, "no such name"),
            Case("a.b.c.mesh", QueryType::A, "address of a.b.c.mesh"),
            Case("mesh", QueryType::A, "empty"),
            Case("mesh.", QueryType::Other, "empty"),
            Case("unknown.mesh", QueryType::A, "no such name"),
            Case("unknown.mesh.", QueryType::Aaaa, "no such name"),
            Case("x.web.mesh", QueryType::A, "no such name"),
            Case(".mesh", QueryType::A, "no such name"),
            Case("web", QueryType::A, "forward"),
            Case("", QueryType::A, "forward"),
            Case(".", QueryType::Other, "forward"),
            Case("web.mesh.org", QueryType::A, "forward"),
            Case("webmesh", QueryType::Aaaa, "forward"),
            Case("web.mesh..", QueryType::A, "forward"),
        ] {
            let actual = match answer(&names, &Query { name, query_type }) {
                Answer::Address(address) => {
                    let owner = state
                        .of_kind(Kind::Vip)
                        .find(|record| record.decode::<Vip>().unwrap().address == address);
                    format!("address of {}", owner.map_or("unknown", |record| record.key.name()))
                }
                Answer::Empty => "empty".to_owned(),
                Answer::NoSuchName => "no such name".to_owned(),
                Answer::NotReady => "not ready".to_owned(),
                Answer::Forward => "forward".to_owned(),
            };
            assert_eq!(actual, expected, "{name} {query_type:?}");
        }
    }

    #[test]
    fn unloaded_table_never_returns_nxdomain() {
        let resolve =
            |name| answer(&NameTable::unloaded(), &Query { name, query_type: QueryType::A });
        assert_eq!(
            (resolve("web.mesh"), resolve("example.org")),
            (Answer::NotReady, Answer::Forward)
        );
    }

    #[test]
    fn service_without_vip_has_no_name() {
        let web = dataplane("web-1").tag(SERVICE_TAG, "web").inbound(80);
        let state = snapshot([web.resource(Owner::zone("east"), 1)]);
        assert!(NameTable::from_snapshot(&state, &[]).is_empty());
    }
}

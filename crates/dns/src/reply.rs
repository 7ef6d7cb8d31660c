//! Construction and truncation of DNS responses.

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{Name, RData, Record};
use higuma_model::vip::DOMAIN;

use crate::answer::Answer;
use crate::forward::UpstreamResponse;
use crate::metrics::QueryResult;

/// Addresses never change, so the TTL only bounds how long a deleted service still resolves. Kuma's
/// proxies use the same value.
const TTL_S: u32 = 30;

/// Short, because a name may be queried just before its service starts.
const NEGATIVE_TTL_S: u32 = 5;

/// Maximum UDP payload without EDNS (RFC 1035, section 2.3.4).
const DEFAULT_PAYLOAD: u16 = 512;

/// Maximum UDP payload that avoids fragmentation (DNS flag day 2020).
const MAX_PAYLOAD: u16 = 1_232;

/// The parts of a response that are not copied from the query.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) result: QueryResult,
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
    pub(crate) truncated: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
}

impl Reply {
    fn authoritative(result: QueryResult, code: ResponseCode) -> Self {
        Self { authoritative: true, ..Self::failure(result, code) }
    }

    /// Creates a reply without records.
    pub(crate) fn failure(result: QueryResult, code: ResponseCode) -> Self {
        let (answers, authorities) = (Vec::new(), Vec::new());
        Self { result, code, authoritative: false, truncated: false, answers, authorities }
    }

    /// Returns the reply with an answer from the name table, or `None` if there is none.
    pub(crate) fn local(answer: Answer, question: &Query) -> Option<Self> {
        Some(match answer {
            Answer::Address(address) => Self::address(question.name().clone(), address),
            Answer::Empty => Self::empty(),
            Answer::NoSuchName => Self::no_such_name(),
            Answer::NotReady => Self::failure(QueryResult::NotReady, ResponseCode::ServFail),
            Answer::Forward => return None,
        })
    }

    fn address(name: Name, address: Ipv4Addr) -> Self {
        let answers = vec![Record::from_rdata(name, TTL_S, RData::A(A(address)))];
        Self { answers, ..Self::authoritative(QueryResult::Answered, ResponseCode::NoError) }
    }

    fn empty() -> Self {
        let authorities = vec![MESH_SOA.clone()];
        Self { authorities, ..Self::authoritative(QueryResult::Empty, ResponseCode::NoError) }
    }

    fn no_such_name() -> Self {
        let authorities = vec![MESH_SOA.clone()];
        Self { authorities, ..Self::authoritative(QueryResult::NoSuchName, ResponseCode::NXDomain) }
    }

    pub(crate) fn forwarded(forwarded: UpstreamResponse) -> Self {
        let UpstreamResponse { code, answers, authorities } = forwarded;
        Self { answers, authorities, ..Self::failure(QueryResult::Forwarded, code) }
    }

    /// Drops all records and sets TC if the response exceeds `max_size`, so that the client retries
    /// over TCP. Keeping some records could leave no space for the EDNS record.
    pub(crate) fn truncate_to(
        &mut self,
        query: Option<&Query>,
        edns: Option<&Edns>,
        max_size: u16,
    ) {
        let mut message = Message::new(0, MessageType::Response, hickory_proto::op::OpCode::Query);
        message.queries.extend(query.cloned());
        message.answers.clone_from(&self.answers);
        message.authorities.clone_from(&self.authorities);
        message.edns = edns.cloned();
        if message.to_vec().is_ok_and(|bytes| bytes.len() <= usize::from(max_size)) {
            return;
        }
        self.truncated = true;
        self.answers.clear();
        self.authorities.clear();
    }
}

/// Returns the EDNS record for a query that has one: version 0, a payload size that both ends
/// support, and no options.
pub(crate) fn edns(requested: Option<&Edns>) -> Option<Edns> {
    requested.map(|requested| {
        let mut edns = Edns::new();
        edns.set_max_payload(requested.max_payload().min(MAX_PAYLOAD));
        edns
    })
}

/// Returns the UDP size limit for a response. Forwarded responses are capped to limit
/// amplification, since third parties control their content and source addresses can be spoofed.
pub(crate) fn max_udp_size(edns: Option<&Edns>, result: QueryResult) -> u16 {
    match result {
        QueryResult::Forwarded => DEFAULT_PAYLOAD,
        _ => edns.map_or(DEFAULT_PAYLOAD, Edns::max_payload),
    }
}

/// Carries the negative caching TTL (RFC 2308). The other fields are unused, as there are no zone
/// transfers.
static MESH_SOA: LazyLock<Record> = LazyLock::new(|| {
    let name = |labels: &[&str]| {
        let mut name = Name::from_labels(labels.iter().map(|label| label.as_bytes()))
            .expect("invariant: these labels are short");
        name.set_fqdn(true);
        name
    };
    let mesh = name(&[DOMAIN]);
    let soa = SOA::new(
        mesh.clone(),
        name(&["hostmaster", DOMAIN]),
        1,
        3_600,
        600,
        86_400,
        NEGATIVE_TTL_S,
    );
    Record::from_rdata(mesh, NEGATIVE_TTL_S, RData::SOA(soa))
});

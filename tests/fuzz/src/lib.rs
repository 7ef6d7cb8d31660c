//! Fuzz targets for the network-facing parsers. Each accepts arbitrary bytes and panics if an
//! invariant is violated. `make fuzz` runs the fuzzer; `make test` replays `corpus/`.

mod dns;
mod streams;

use std::sync::LazyLock;

use higuma_model::testing::{dataplane, snapshot};
use higuma_model::{Document, Owner, Snapshot, Spec, Timestamp, UniqueKeys, check};
use higuma_tokens::{DataplaneClaims, TokenKind};

pub use dns::dns;
pub use streams::{ads, kds};

/// A fuzz target.
pub type Target = fn(&[u8]);

/// All targets by name. Each has a directory of that name in `corpus/`.
pub const TARGETS: [(&str, Target); 5] =
    [("documents", documents), ("tokens", tokens), ("ads", ads), ("kds", kds), ("dns", dns)];

/// Fuzzes REST document parsing. A valid document must round-trip through its stored form.
pub fn documents(data: &[u8]) {
    let Ok(UniqueKeys(value)) = serde_json::from_slice(data) else { return };
    let Ok(document) = Document::parse(value) else { return };
    let Ok(checked) = check(&document, true) else { return };
    let Spec::Json(json) = &checked.spec else { return };
    let spec = serde_json::from_str(json).expect("stored spec is JSON");
    let reparsed = check(&Document { spec, ..document.clone() }, true);
    let reparsed =
        reparsed.unwrap_or_else(|error| panic!("stored spec was rejected: {json}: {error:?}"));
    assert_eq!(reparsed.spec, checked.spec, "{:?} does not round-trip", document.kind);
}

/// Fuzzes token verification, and the authorization of externally signed claims.
pub fn tokens(data: &[u8]) {
    static STATE: LazyLock<Snapshot> = LazyLock::new(|| {
        let kind = TokenKind::dataplane("default");
        let key = higuma_tokens::generate().expect("generate key");
        let keys = kind.key_drafts("1", &key).into_iter().zip(1..);
        snapshot(keys.map(|(draft, version)| {
            let Spec::Secret(secret) = &draft.spec else { panic!("expected a secret") };
            let (mesh, name) = (draft.key.mesh(), draft.key.name());
            higuma_model::testing::secret(mesh, name, &secret.bytes, Owner::Global, version)
        }))
    });
    let Ok(text) = std::str::from_utf8(data) else { return };
    let kind = TokenKind::dataplane("default");
    let result = kind.verify::<DataplaneClaims>(text, &*STATE, Timestamp(0));
    assert!(result.is_err(), "forged token was accepted");
    let web = dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
    let resource = web.clone().resource(Owner::zone("east"), 1);
    let spec = resource.decode().expect("valid Dataplane");
    let uris = [text.to_owned()];
    let claims = serde_json::from_str(text).ok();
    let claims = claims.or_else(|| DataplaneClaims::from_certificate(&uris, String::new(), 0));
    if let Some(claims) = claims
        && claims.check_dataplane(&resource.key, &resource.labels, &spec).is_ok()
    {
        assert_eq!(claims.mesh, "default", "credential covers a proxy in another mesh");
    }
}

//! What strangers and peers may send, as bytes: each function takes any, and panics where the code behind it breaks a
//! promise. `make fuzz` looks for such bytes; those in `corpus/` are tried by `make test`.

mod dns;
mod streams;

use std::sync::LazyLock;

use higuma_model::testing::{dataplane, snapshot};
use higuma_model::{Document, Owner, Snapshot, Spec, Timestamp, UniqueKeys, check};
use higuma_tokens::{DataplaneClaims, Family};

pub use dns::dns;
pub use streams::{ads, kds};

/// Takes any bytes.
pub type Target = fn(&[u8]);

/// The targets by their names, which their folders in `corpus/` have, too.
pub const TARGETS: [(&str, Target); 5] =
    [("documents", documents), ("tokens", tokens), ("ads", ads), ("kds", kds), ("dns", dns)];

/// A document as REST takes it. What is stored of a valid one reads as the same again.
pub fn documents(data: &[u8]) {
    let Ok(UniqueKeys(value)) = serde_json::from_slice(data) else { return };
    let Ok(document) = Document::parse(value) else { return };
    let Ok(checked) = check(&document, true) else { return };
    let Spec::Json(json) = &checked.spec else { return };
    let spec = serde_json::from_str(json).expect("what is stored is JSON");
    let again = check(&Document { spec, ..document.clone() }, true);
    let again = again.unwrap_or_else(|why| panic!("stored, and then refused: {json}: {why:?}"));
    assert_eq!(again.spec, checked.spec, "{:?} changes when it is read again", document.kind);
}

/// A token that nobody here signed, and the claims of one that was signed elsewhere.
pub fn tokens(data: &[u8]) {
    static STATE: LazyLock<Snapshot> = LazyLock::new(|| {
        let family = Family::dataplane("default");
        let key = higuma_tokens::generate().expect("a key");
        let keys = family.drafts_of_key("1", &key).into_iter().zip(1..);
        snapshot(keys.map(|(draft, version)| {
            let Spec::Secret(secret) = &draft.spec else { panic!("a key is secret") };
            let (mesh, name) = (draft.key.mesh(), draft.key.name());
            higuma_model::testing::secret(mesh, name, &secret.bytes, Owner::Global, version)
        }))
    });
    let Ok(text) = std::str::from_utf8(data) else { return };
    let family = Family::dataplane("default");
    let judged = family.judge::<DataplaneClaims>(text, &*STATE, Timestamp(0));
    assert!(judged.is_err(), "nobody signed it");
    let web = dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
    let resource = web.clone().resource(Owner::zone("east"), 1);
    let spec = resource.decode().expect("a Dataplane");
    let uris = [text.to_owned()];
    let claims = serde_json::from_str(text).ok();
    let claims = claims.or_else(|| DataplaneClaims::of_certificate(&uris, String::new(), 0));
    if let Some(claims) = claims
        && claims.cover(&resource.key, &resource.labels, &spec).is_ok()
    {
        assert_eq!(claims.mesh, "default", "a proxy is of its credential's mesh");
    }
}

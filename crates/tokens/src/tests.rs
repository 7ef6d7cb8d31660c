use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use higuma_model::{Audience, ClusterId, Draft, Owner, Resource, Snapshot, Spec, Timestamp};
use ring::hmac;
use serde_json::{Value, json};

use super::*;
use crate::validity::format_time;

/// Shared between tests, because key generation is slow.
static KEYS: LazyLock<[String; 2]> =
    LazyLock::new(|| [1, 2].map(|_| generate().expect("key generation succeeds")));

/// 2026-11-25T00:00:00Z
const NOW: i64 = 1_795_564_800;

fn resource(draft: Draft, version: u64) -> Resource {
    Resource {
        key: draft.key,
        owner: Owner::Global,
        version,
        modified_at: version,
        created: Timestamp(0),
        modified: Timestamp(0),
        audience: draft.audience,
        labels: draft.labels,
        spec: draft.spec,
        status: None,
    }
}

/// Returns a state with these signing keys, in which the token ID `revoked` is revoked.
fn state_with(kind: &TokenKind, keys: &[(&str, &str)]) -> Snapshot {
    let mut snapshot = Snapshot::new(ClusterId(1));
    let keys = keys.iter().flat_map(|(kid, pem)| kind.key_drafts(kid, pem));
    let revoked = kind.revocations_draft(&["other".to_owned(), " revoked".to_owned()]);
    for (index, draft) in keys.chain([revoked]).enumerate() {
        snapshot.put(Arc::new(resource(draft, index as u64 + 1)));
    }
    snapshot
}

fn claims() -> UserClaims {
    let jti = "one".to_owned();
    UserClaims {
        name: "ci".to_owned(),
        groups: Some(vec!["team-shop".to_owned()]),
        validity: Validity { exp: NOW + 60, nbf: NOW - 5, iat: NOW, jti },
    }
}

fn issue(claims: &impl Claims, kid: &str, pem: &str) -> String {
    sign(claims, kid, pem.as_bytes()).expect("signing succeeds")
}

fn verify(token: &str) -> Result<UserClaims, TokenError> {
    let state = state_with(&TokenKind::User, &[("1", &KEYS[0]), ("2", &KEYS[1])]);
    TokenKind::User.verify(token, &state, Timestamp(NOW * 1000)).map(|(claims, _)| claims)
}

#[test]
fn token_is_jwt_with_kuma_claims() {
    let token = issue(&claims(), "1", &KEYS[0]);
    assert_eq!(verify(&token), Ok(claims()));
    let mut parts = token.split('.').map(|part| key::decode_part(part).expect("base64"));
    let header: Value = serde_json::from_slice(&parts.next().expect("header")).expect("JSON");
    assert_eq!(header, json!({"alg": "RS256", "kid": "1", "typ": "JWT"}));
    let payload: Value = serde_json::from_slice(&parts.next().expect("claims")).expect("JSON");
    let expected = json!({"Name": "ci", "Groups": ["team-shop"], "exp": NOW + 60, "nbf": NOW - 5,
        "iat": NOW, "jti": "one"});
    assert_eq!(payload, expected);
}

/// Builds a token with a custom header and signature over the default claims.
fn forge(header: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let text = format!("{}.{}", key::encode_json(header), key::encode_json(&claims()));
    let signature = sign(text.as_bytes());
    format!("{text}.{}", base64_url(&signature))
}

fn base64_url(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes)
}

fn hs256(secret: &[u8]) -> impl Fn(&[u8]) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    move |text| hmac::sign(&key, text).as_ref().to_vec()
}

#[test]
fn rejects_invalid_tokens() {
    let valid = issue(&claims(), "1", &KEYS[0]);
    let with = |change: &dyn Fn(&mut Validity)| {
        let mut changed = claims();
        change(&mut changed.validity);
        issue(&changed, "1", &KEYS[0])
    };
    let parts: Vec<&str> = valid.split('.').collect();
    let [header, payload, signature] = parts[..] else { panic!("three parts") };
    let swapped = key::encode_json(&UserClaims { groups: None, ..claims() });
    let public = &KEYS[0][KEYS[0].find("-----BEGIN RSA PUBLIC KEY").expect("public key section")..];
    let hs = json!({"alg": "HS256", "kid": "1", "typ": "JWT"});
    let rs = |field: &str, value: Value| {
        let mut header = json!({"alg": "RS256", "kid": "1", "typ": "JWT"});
        header[field] = value;
        header
    };
    let malformed = TokenError::Malformed("not a JWT");
    let expired = TokenError::Expired("2026-11-25T00:00:00.000Z".to_owned());
    let unknown = |kid: &str| TokenError::UnknownKey(kid.to_owned());
    for (case, token, expected) in [
        ("expired", with(&|c| c.exp = NOW), expired),
        ("long expired", with(&|c| c.exp = i64::MIN), TokenError::Expired(format_time(i64::MIN))),
        (
            "not yet valid",
            with(&|c| c.nbf = NOW + 1),
            TokenError::NotYetValid("2026-11-25T00:00:01.000Z".to_owned()),
        ),
        ("revoked", with(&|c| c.jti = "revoked".to_owned()), TokenError::Revoked),
        ("another key's kid", issue(&claims(), "2", &KEYS[0]), TokenError::Signature),
        ("an unknown kid", issue(&claims(), "3", &KEYS[0]), unknown("3")),
        ("a kid with a leading zero", issue(&claims(), "01", &KEYS[0]), unknown("01")),
        ("a kid that is a path", issue(&claims(), "../1", &KEYS[0]), unknown("../1")),
        (
            "no kid",
            forge(&json!({"alg": "RS256"}), |_| Vec::new()),
            TokenError::Malformed("missing signing key ID"),
        ),
        (
            "alg none",
            forge(&json!({"alg": "none", "kid": "1"}), |_| Vec::new()),
            TokenError::Algorithm,
        ),
        (
            "alg None",
            forge(&json!({"alg": "None", "kid": "1"}), |_| Vec::new()),
            TokenError::Algorithm,
        ),
        ("HS256 with the public key", forge(&hs, hs256(public.as_bytes())), TokenError::Algorithm),
        (
            "HS256 with the public key, labeled RS256",
            forge(&rs("typ", "JWT".into()), hs256(public.as_bytes())),
            TokenError::Signature,
        ),
        ("no signature", format!("{header}.{payload}."), TokenError::Signature),
        ("tampered claims", format!("{header}.{swapped}.{signature}"), TokenError::Signature),
        (
            "a critical extension",
            forge(&rs("crit", json!(["exp"])), |_| Vec::new()),
            TokenError::Malformed("critical JWT extensions are not supported"),
        ),
        ("two parts", format!("{header}.{payload}"), malformed.clone()),
        ("four parts", format!("{valid}.x"), malformed.clone()),
        ("a padded signature", format!("{valid}="), malformed.clone()),
        ("empty", String::new(), malformed.clone()),
        ("garbage", "a.b.c".to_owned(), malformed.clone()),
        (
            "invalid header",
            format!("{}.{payload}.{signature}", base64_url(b"[]")),
            malformed.clone(),
        ),
        ("non-ASCII", "ü.ü.ü".to_owned(), malformed),
        ("too large", "x".repeat(MAX_TOKEN_BYTES + 1), TokenError::TooLarge(MAX_TOKEN_BYTES + 1)),
    ] {
        assert_eq!(verify(&token), Err(expected), "{case}");
    }
    assert!(verify(&valid).is_ok(), "the unmodified token is valid");
}

#[test]
fn rejects_signed_non_user_claims() {
    for claims in [
        json!({"Zone": "east", "exp": NOW + 60, "nbf": NOW, "iat": NOW, "jti": "z"}),
        json!({"Name": "ci", "nbf": NOW, "iat": NOW, "jti": "no expiry"}),
        json!({"Name": "ci", "exp": "never", "nbf": NOW, "iat": NOW, "jti": "z"}),
        json!("ci"),
    ] {
        let text = forge(&json!({"alg": "RS256", "kid": "1"}), |_| Vec::new());
        let header = text.split('.').next().expect("header");
        let text = format!("{header}.{}", key::encode_json(&claims));
        let token = key::append_signature(text, KEYS[0].as_bytes()).expect("signing succeeds");
        let expected = TokenError::Malformed("not a user token");
        assert_eq!(verify(&token), Err(expected), "{claims}");
    }
}

#[test]
fn deleting_key_invalidates_its_tokens() {
    let both = state_with(&TokenKind::User, &[("1", &KEYS[0]), ("2", &KEYS[1]), ("10", &KEYS[1])]);
    assert_eq!(TokenKind::User.signing_key_ids(&both), [1, 2, 10], "sorted numerically");
    let old = issue(&claims(), "1", &KEYS[0]);
    let now = Timestamp(NOW * 1000);
    let (_, credential) =
        TokenKind::User.verify::<UserClaims>(&old, &both, now).expect("valid token");
    let rotated = state_with(&TokenKind::User, &[("2", &KEYS[1])]);
    let unknown = TokenError::UnknownKey("1".to_owned());
    assert_eq!(credential.check(&rotated, now), Err(unknown.clone()));
    assert_eq!(TokenKind::User.verify::<UserClaims>(&old, &rotated, now).err(), Some(unknown));
}

#[test]
fn zone_verifies_without_private_key() {
    let (shop, pay) = (TokenKind::dataplane("shop"), TokenKind::dataplane("pay"));
    let now = Timestamp(NOW * 1000);
    let claims = DataplaneClaims {
        name: "web-1".to_owned(),
        mesh: "shop".to_owned(),
        tags: BTreeMap::from([("kuma.io/service".to_owned(), vec!["web".to_owned()])]),
        strict_tags: false,
        strict_labels: false,
        addresses: Vec::new(),
        kind: String::new(),
        workload: String::new(),
        validity: claims().validity,
    };
    let mut zone = Snapshot::new(ClusterId(2));
    let keys = [(&shop, &KEYS[0]), (&pay, &KEYS[1])];
    let drafts = keys.iter().flat_map(|(kind, pem)| kind.key_drafts("1", pem));
    let synced = drafts.filter(|draft| draft.audience == Audience::AllZones);
    for (index, draft) in synced.enumerate() {
        let Spec::Secret(secret) = &draft.spec else { panic!("expected a secret") };
        assert!(!String::from_utf8_lossy(&secret.bytes).contains("PRIVATE"));
        zone.put(Arc::new(resource(draft, index as u64 + 1)));
    }
    let token = issue(&claims, "1", &KEYS[0]);
    let verify = |kind: &TokenKind| kind.verify::<DataplaneClaims>(&token, &zone, now);
    assert_eq!(verify(&shop).map(|(actual, _)| actual), Ok(claims.clone()));
    assert_eq!(verify(&pay).err(), Some(TokenError::Signature), "each mesh has its own keys");
    assert_eq!(verify(&TokenKind::User).err(), Some(TokenError::UnknownKey("1".to_owned())));
    assert!(shop.signing_key(&zone, "1").is_none() && shop.signing_key_ids(&zone).is_empty());
}

#[test]
fn offline_keys_verify_proxy_tokens_only() {
    let mut offline = OfflineKeys::default();
    assert_eq!(offline.add("1", &KEYS[0]), Err(KeyError::ReservedId));
    assert_eq!(
        offline.add("ci", "-----BEGIN RSA PRIVATE KEY-----"),
        Err(KeyError::MissingPublicKey)
    );
    let (private, public) = KEYS[0].split_at(KEYS[0].find("-----BEGIN RSA PUBLIC").unwrap());
    let reordered = format!("{public}{private}");
    assert_eq!(
        public_key_pem(&reordered).as_deref(),
        Some(public),
        "the private key is stripped in either order"
    );
    offline.add("ci", &reordered).unwrap();
    let state = state_with(&TokenKind::dataplane("shop"), &[("1", &KEYS[1])]);
    let trust = TrustedKeys { snapshot: &state, offline: &offline };
    let now = Timestamp(NOW * 1000);
    let token = issue(&claims(), "ci", &KEYS[0]);
    let unknown = Some(TokenError::UnknownKey("ci".to_owned()));
    assert_eq!(TokenKind::User.verify::<UserClaims>(&token, trust, now).err(), unknown);
    let shop = TokenKind::dataplane("shop");
    assert!(
        shop.verify::<UserClaims>(&token, trust, now).is_ok(),
        "the key is trusted for proxies"
    );
    assert_eq!(shop.verify::<UserClaims>(&token, &state, now).err(), unknown);
    let mut revoked_claims = claims();
    revoked_claims.validity.jti = "revoked".to_owned();
    let revoked = shop.verify::<UserClaims>(&issue(&revoked_claims, "ci", &KEYS[0]), trust, now);
    assert_eq!(revoked.err(), Some(TokenError::Revoked), "revocation also applies to offline keys");
}

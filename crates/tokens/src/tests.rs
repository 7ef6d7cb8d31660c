use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use higuma_model::{Audience, ClusterId, Draft, Owner, Resource, Snapshot, Spec, Timestamp};
use ring::hmac;
use serde_json::{Value, json};

use super::*;
use crate::term::shown;

/// Drawing one takes a while.
static KEYS: LazyLock<[String; 2]> = LazyLock::new(|| [1, 2].map(|_| generate().expect("a key")));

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

/// A state with these signing keys, where "gone" is revoked.
fn state_with(family: &Family, keys: &[(&str, &str)]) -> Snapshot {
    let mut snapshot = Snapshot::new(ClusterId(1));
    let keys = keys.iter().flat_map(|(kid, pem)| family.drafts_of_key(kid, pem));
    let revoked = family.draft_of_revocations(&["other".to_owned(), " gone".to_owned()]);
    for (at, draft) in keys.chain([revoked]).enumerate() {
        snapshot.put(Arc::new(resource(draft, at as u64 + 1)));
    }
    snapshot
}

fn claims() -> UserClaims {
    let jti = "one".to_owned();
    UserClaims {
        name: "ci".to_owned(),
        groups: Some(vec!["team-shop".to_owned()]),
        term: Term { exp: NOW + 60, nbf: NOW - 5, iat: NOW, jti },
    }
}

fn signed(claims: &impl Claims, kid: &str, pem: &str) -> String {
    sign(claims, kid, pem.as_bytes()).expect("a key signs")
}

fn judged(token: &str) -> Result<UserClaims, BadToken> {
    let state = state_with(&Family::User, &[("1", &KEYS[0]), ("2", &KEYS[1])]);
    Family::User.judge(token, &state, Timestamp(NOW * 1000)).map(|(claims, _)| claims)
}

#[test]
fn a_token_is_a_jwt_with_kumas_claims() {
    let token = signed(&claims(), "1", &KEYS[0]);
    assert_eq!(judged(&token), Ok(claims()));
    let mut parts = token.split('.').map(|part| key::bytes(part).expect("base64"));
    let head: Value = serde_json::from_slice(&parts.next().expect("a head")).expect("JSON");
    assert_eq!(head, json!({"alg": "RS256", "kid": "1", "typ": "JWT"}));
    let said: Value = serde_json::from_slice(&parts.next().expect("claims")).expect("JSON");
    let kumas = json!({"Name": "ci", "Groups": ["team-shop"], "exp": NOW + 60, "nbf": NOW - 5,
        "iat": NOW, "jti": "one"});
    assert_eq!(said, kumas);
}

/// A token with another head, over the same claims, with whatever signs it.
fn forged(head: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let text = format!("{}.{}", key::written(head), key::written(&claims()));
    let signature = sign(text.as_bytes());
    format!("{text}.{}", base64_of(&signature))
}

fn base64_of(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes)
}

fn hs256(secret: &[u8]) -> impl Fn(&[u8]) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    move |text| hmac::sign(&key, text).as_ref().to_vec()
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn what_is_wrong_with_a_token_is_told_and_none_of_it_is_taken() {
    let good = signed(&claims(), "1", &KEYS[0]);
    let with = |change: &dyn Fn(&mut Term)| {
        let mut changed = claims();
        change(&mut changed.term);
        signed(&changed, "1", &KEYS[0])
    };
    let parts: Vec<&str> = good.split('.').collect();
    let [head, said, signature] = parts[..] else { panic!("three parts") };
    let swapped = key::written(&UserClaims { groups: None, ..claims() });
    let public = &KEYS[0][KEYS[0].find("-----BEGIN RSA PUBLIC KEY").expect("it is there")..];
    let hs = json!({"alg": "HS256", "kid": "1", "typ": "JWT"});
    let rs = |more: &str, value: Value| {
        let mut head = json!({"alg": "RS256", "kid": "1", "typ": "JWT"});
        head[more] = value;
        head
    };
    let shape = BadToken::Malformed("it has not the form of a JWT");
    let ended = BadToken::Ended("2026-11-25T00:00:00.000Z".to_owned());
    let unknown = |kid: &str| BadToken::UnknownKey(kid.to_owned());
    for (what, token, expected) in [
        ("expired", with(&|c| c.exp = NOW), ended),
        ("long expired", with(&|c| c.exp = i64::MIN), BadToken::Ended(shown(i64::MIN))),
        (
            "not yet valid",
            with(&|c| c.nbf = NOW + 1),
            BadToken::NotYet("2026-11-25T00:00:01.000Z".to_owned()),
        ),
        ("revoked", with(&|c| c.jti = "gone".to_owned()), BadToken::Revoked),
        ("another key's kid", signed(&claims(), "2", &KEYS[0]), BadToken::Signature),
        ("an unknown kid", signed(&claims(), "3", &KEYS[0]), unknown("3")),
        ("a kid of another form", signed(&claims(), "01", &KEYS[0]), unknown("01")),
        ("a kid that is a path", signed(&claims(), "../1", &KEYS[0]), unknown("../1")),
        (
            "no kid",
            forged(&json!({"alg": "RS256"}), |_| Vec::new()),
            BadToken::Malformed("it names no signing key"),
        ),
        (
            "alg none",
            forged(&json!({"alg": "none", "kid": "1"}), |_| Vec::new()),
            BadToken::Algorithm,
        ),
        (
            "alg None",
            forged(&json!({"alg": "None", "kid": "1"}), |_| Vec::new()),
            BadToken::Algorithm,
        ),
        ("HS256 with the public key", forged(&hs, hs256(public.as_bytes())), BadToken::Algorithm),
        (
            "HS256 with the public key, called RS256",
            forged(&rs("typ", "JWT".into()), hs256(public.as_bytes())),
            BadToken::Signature,
        ),
        ("no signature", format!("{head}.{said}."), BadToken::Signature),
        ("other claims", format!("{head}.{swapped}.{signature}"), BadToken::Signature),
        (
            "an extension that must be understood",
            forged(&rs("crit", json!(["exp"])), |_| Vec::new()),
            BadToken::Malformed("it demands extensions of JWT, and none are supported"),
        ),
        ("two parts", format!("{head}.{said}"), shape.clone()),
        ("four parts", format!("{good}.x"), shape.clone()),
        ("a padded signature", format!("{good}="), shape.clone()),
        ("nothing", String::new(), shape.clone()),
        ("garbage", "a.b.c".to_owned(), shape.clone()),
        ("JSON that is no head", format!("{}.{said}.{signature}", base64_of(b"[]")), shape.clone()),
        ("no ASCII", "ü.ü.ü".to_owned(), shape),
        ("too large", "x".repeat(MAX_TOKEN_BYTES + 1), BadToken::TooLarge(MAX_TOKEN_BYTES + 1)),
    ] {
        assert_eq!(judged(&token), Err(expected), "{what}");
    }
    assert!(judged(&good).is_ok(), "the one that these were made of");
}

#[test]
fn signed_claims_of_another_kind_are_no_users() {
    for claims in [
        json!({"Zone": "east", "exp": NOW + 60, "nbf": NOW, "iat": NOW, "jti": "z"}),
        json!({"Name": "ci", "nbf": NOW, "iat": NOW, "jti": "no end"}),
        json!({"Name": "ci", "exp": "never", "nbf": NOW, "iat": NOW, "jti": "z"}),
        json!("ci"),
    ] {
        let text = forged(&json!({"alg": "RS256", "kid": "1"}), |_| Vec::new());
        let head = text.split('.').next().expect("a head");
        let text = format!("{head}.{}", key::written(&claims));
        let token = key::signed(text, KEYS[0].as_bytes()).expect("a key signs");
        let why = BadToken::Malformed("its claims are not those of a user token");
        assert_eq!(judged(&token), Err(why), "{claims}");
    }
}

#[test]
fn a_key_that_is_gone_takes_its_tokens_with_it_and_the_newest_signs() {
    let both = state_with(&Family::User, &[("1", &KEYS[0]), ("2", &KEYS[1]), ("10", &KEYS[1])]);
    assert_eq!(Family::User.signing_keys(&both), [1, 2, 10], "by number, not by name");
    let old = signed(&claims(), "1", &KEYS[0]);
    let now = Timestamp(NOW * 1000);
    let (_, proof) = Family::User.judge::<UserClaims>(&old, &both, now).expect("good");
    let rotated = state_with(&Family::User, &[("2", &KEYS[1])]);
    let unknown = BadToken::UnknownKey("1".to_owned());
    assert_eq!(proof.is_good(&rotated, now), Err(unknown.clone()));
    assert_eq!(Family::User.judge::<UserClaims>(&old, &rotated, now).err(), Some(unknown));
}

#[test]
fn a_zone_judges_what_it_cannot_sign() {
    let (shop, pay) = (Family::dataplane("shop"), Family::dataplane("pay"));
    let now = Timestamp(NOW * 1000);
    let claims = DataplaneClaims {
        name: "web-1".to_owned(),
        mesh: "shop".to_owned(),
        tags: BTreeMap::from([("kuma.io/service".to_owned(), vec!["web".to_owned()])]),
        strict_tags: false,
        kind: String::new(),
        workload: String::new(),
        term: claims().term,
    };
    let mut zone = Snapshot::new(ClusterId(2));
    let keys = [(&shop, &KEYS[0]), (&pay, &KEYS[1])];
    let drafts = keys.iter().flat_map(|(family, pem)| family.drafts_of_key("1", pem));
    let sent = drafts.filter(|draft| draft.audience == Audience::AllZones);
    for (at, draft) in sent.enumerate() {
        let Spec::Secret(secret) = &draft.spec else { panic!("a secret") };
        assert!(!String::from_utf8_lossy(&secret.bytes).contains("PRIVATE"));
        zone.put(Arc::new(resource(draft, at as u64 + 1)));
    }
    let token = signed(&claims, "1", &KEYS[0]);
    let judged = |family: &Family| family.judge::<DataplaneClaims>(&token, &zone, now);
    assert_eq!(judged(&shop).map(|(found, _)| found), Ok(claims.clone()));
    assert_eq!(judged(&pay).err(), Some(BadToken::Signature), "each mesh has keys of its own");
    assert_eq!(judged(&Family::User).err(), Some(BadToken::UnknownKey("1".to_owned())));
    assert!(shop.signing_key(&zone, "1").is_none() && shop.signing_keys(&zone).is_empty());
}

#[test]
fn proxies_may_have_tokens_that_were_signed_elsewhere_and_users_not() {
    let mut offline = OfflineKeys::default();
    assert_eq!(offline.add("1", &KEYS[0]), Err(KeyError::Numbered));
    assert_eq!(offline.add("ci", "-----BEGIN RSA PRIVATE KEY-----"), Err(KeyError::NotPublic));
    let (private, public) = KEYS[0].split_at(KEYS[0].find("-----BEGIN RSA PUBLIC").unwrap());
    let turned = format!("{public}{private}");
    assert_eq!(public_part(&turned).as_deref(), Some(public), "no private key, whatever the order");
    offline.add("ci", &turned).unwrap();
    let state = state_with(&Family::dataplane("shop"), &[("1", &KEYS[1])]);
    let trust = Trust { snapshot: &state, offline: &offline };
    let now = Timestamp(NOW * 1000);
    let token = signed(&claims(), "ci", &KEYS[0]);
    let unknown = Some(BadToken::UnknownKey("ci".to_owned()));
    assert_eq!(Family::User.judge::<UserClaims>(&token, trust, now).err(), unknown);
    let shop = Family::dataplane("shop");
    assert!(shop.judge::<UserClaims>(&token, trust, now).is_ok(), "the key is good for proxies");
    assert_eq!(shop.judge::<UserClaims>(&token, &state, now).err(), unknown);
    let mut gone = claims();
    gone.term.jti = "gone".to_owned();
    let revoked = shop.judge::<UserClaims>(&signed(&gone, "ci", &KEYS[0]), trust, now);
    assert_eq!(revoked.err(), Some(BadToken::Revoked), "whoever signed it");
}

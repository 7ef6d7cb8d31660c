use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use higuma_model::testing::secret;
use higuma_model::{CLUSTER_KEYS_PREFIX, Role, Snapshot, Timestamp};
use higuma_tokens::TokenError;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _};

use super::*;
use crate::Placement;

fn new_key() -> EcdsaKeyPair {
    let der = EcdsaKeyPair::generate_pkcs8(&ES256, &SystemRandom::new()).unwrap();
    EcdsaKeyPair::from_pkcs8(&ES256, der.as_ref(), &SystemRandom::new()).unwrap()
}

fn trusting(key: &EcdsaKeyPair) -> Snapshot {
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    let key = json!({"kid": "a", "kty": "EC", "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)});
    let keys = secret(
        "",
        "",
        json!({"issuer": "https://a", "keys": [key]}).to_string().as_bytes(),
        Owner::Global,
        1,
    );
    snapshot([Resource {
        key: Key::new(Kind::GlobalSecret, "", &format!("{CLUSTER_KEYS_PREFIX}{UID}")),
        ..keys
    }])
}

fn token(key: &EcdsaKeyPair, changes: &Value) -> String {
    let pod = json!({"namespace": "shop", "pod": {"name": "api-5f-x", "uid": "pod-1"}, "serviceaccount": {"name": "api"}});
    let mut claims = json!({"iss": "https://a", "aud": ["higuma"], "nbf": 900, "exp": 2000, "kubernetes.io": pod});
    json_patch::merge(&mut claims, changes);
    let signed = [json!({"kid": "a"}), claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[test]
fn only_a_current_signed_token_for_a_pod_is_accepted() {
    let (key, none) = (new_key(), json!({}));
    let verify = |token: String| PodIdentity::verify(&token, &trusting(&key), Timestamp(1_000_000));
    assert_eq!(verify(token(&key, &none)).unwrap().unwrap(), identity());
    assert!(matches!(verify(token(&new_key(), &none)), Some(Err(TokenError::Signature))));
    assert!(verify(token(&key, &json!({"kubernetes.io": null}))).is_none());
    for changes in [
        json!({"exp": 1000}),
        json!({"exp": null}),
        json!({"nbf": 1500}),
        json!({"iss": "https://b"}),
        json!({"iss": null}),
        json!({"aud": ["https://kubernetes.default.svc"]}),
        json!({"kubernetes.io": {"pod": null}}),
    ] {
        assert!(verify(token(&key, &changes)).unwrap().is_err(), "{changes}");
    }
}

#[test]
fn only_the_ingress_account_may_run_an_ingress() {
    let placement = Placement::new(Role::Zone("east".into()), "kuma-system".to_owned(), &[]);
    assert!(identity().may_run(&key(), &placement));
    assert!(
        !identity().may_run(&Key::new(Kind::Dataplane, "default", "api-5f-x.other"), &placement)
    );
    for (namespace, account, expected) in [
        ("kuma-system", "higuma-ingress", true),
        ("kuma-system", "default", false),
        ("shop", "higuma-ingress", false),
    ] {
        let pod = PodIdentity {
            namespace: namespace.into(),
            service_account: account.into(),
            ..identity()
        };
        let ingress = Key::new(Kind::ZoneIngress, "", &format!("api-5f-x.{namespace}"));
        assert_eq!(pod.may_run(&ingress, &placement), expected);
    }
}

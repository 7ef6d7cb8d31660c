use std::sync::{Arc, LazyLock};

use higuma_model::{ClusterId, Owner, Resource};
use higuma_tokens::Validity;
use http::{HeaderValue, Request};

use super::*;
use crate::caller::ADMIN;

const NOW: Timestamp = Timestamp(1_795_564_800_000);

static PEM: LazyLock<String> = LazyLock::new(|| higuma_tokens::generate().expect("a key"));

fn state() -> Snapshot {
    let mut snapshot = Snapshot::new(ClusterId(1));
    for draft in TokenKind::User.key_drafts("1", &PEM) {
        snapshot.put(Arc::new(Resource {
            key: draft.key,
            owner: Owner::Global,
            version: 1,
            modified_at: 1,
            created: Timestamp(0),
            modified: Timestamp(0),
            audience: draft.audience,
            labels: draft.labels,
            spec: draft.spec,
            status: None,
        }));
    }
    snapshot
}

fn token(groups: Option<&[&str]>) -> String {
    let groups = groups.map(|groups| groups.iter().map(|&group| group.to_owned()).collect());
    let validity = Validity::new(NOW, 60).expect("random numbers");
    let claims = UserClaims { name: "ci".to_owned(), groups, validity };
    higuma_tokens::sign(&claims, "1", PEM.as_bytes()).expect("signing succeeds")
}

fn authenticate(values: &[&str]) -> Result<Option<Caller>, String> {
    let mut request = Request::get("/");
    for value in values {
        request = request.header("authorization", HeaderValue::from_str(value).expect("text"));
    }
    let headers = request.body(()).expect("a request").into_parts().0.headers;
    caller(&headers, &state(), NOW).map_err(|error| format!("{error:?}"))
}

#[test]
fn token_identifies_user_and_groups() {
    for (groups, expected, is_admin) in [
        (None, &["mesh-system:authenticated"][..], false),
        (Some(&["team-shop"][..]), &["team-shop", "mesh-system:authenticated"], false),
        (Some(&[ADMIN][..]), &[ADMIN, "mesh-system:authenticated"], true),
    ] {
        let bearer = format!("Bearer {}", token(groups));
        let caller = authenticate(&[&bearer]).expect("valid").expect("a caller");
        let groups: Vec<&str> = caller.groups.iter().map(|group| &**group).collect();
        assert_eq!((&*caller.name, &*groups, caller.is_admin()), ("ci", expected, is_admin));
        assert!(!caller.is_anonymous());
    }
}

#[test]
fn requires_single_bearer_header() {
    let token = token(None);
    let bearer = format!("Bearer {token}");
    assert_eq!(authenticate(&[]), Ok(None));
    assert!(authenticate(&[&format!("bearer  {token}")]).is_ok_and(|caller| caller.is_some()));
    for invalid in [&["Basic eDp5"][..], &[&token], &["Bearer"], &[""], &[&bearer, &bearer]] {
        let error = authenticate(invalid).expect_err("rejected");
        assert!(!error.contains(&token), "errors must not contain the token: {error}");
    }
}

//! Tests of a watch against an in-memory API server, in virtual time.

use std::io;
use std::sync::Mutex;

use futures::{StreamExt as _, stream};
use higuma_serve::Json;
use higuma_serve::axum::Router;
use higuma_serve::axum::body::Body;
use higuma_serve::axum::extract::State;
use higuma_serve::axum::response::{IntoResponse as _, Response};
use http::{StatusCode, Uri};
use serde_json::json;
use tokio::time::Instant;

use super::mirror::STABLE_AFTER;
use super::*;

const RUN_TIME: Duration = Duration::from_secs(100);

/// What happens to every watch.
#[derive(Clone, Copy)]
enum Fault {
    Forbidden,
    /// The connection is reset after this time.
    Reset(Duration),
    /// The connection is reset, and the next request fails too.
    Outage,
    /// The connection is reset, and another cluster takes over the address.
    Replaced,
    /// It ends without an error, as it does at an event that cannot be encoded.
    Empty,
}

#[derive(Clone)]
struct ApiServer {
    fault: Fault,
    uid: u32,
    fails_next_request: bool,
    lists: usize,
    /// When each watch started.
    watches: Vec<Instant>,
}

impl ApiServer {
    /// Returns the time between the starts of the last two watches.
    fn last_interval(&self) -> Duration {
        let [previous, last] = self.watches.last_chunk().unwrap();
        *last - *previous
    }
}

async fn respond(State(server): State<Arc<Mutex<ApiServer>>>, uri: Uri) -> Response {
    let mut server = server.lock().unwrap();
    if std::mem::take(&mut server.fails_next_request) {
        return StatusCode::BAD_GATEWAY.into_response();
    }

    if uri.path().ends_with("/kube-system") {
        return Json(json!({"metadata": {"uid": server.uid.to_string()}})).into_response();
    }

    if !uri.query().is_some_and(|query| query.contains("watch=true")) {
        server.lists += 1;
        return Json(json!({"metadata": {"resourceVersion": "7"}, "items": []})).into_response();
    }

    server.watches.push(Instant::now());
    match server.fault {
        Fault::Forbidden => StatusCode::FORBIDDEN.into_response(),
        Fault::Empty => StatusCode::OK.into_response(),
        Fault::Reset(lifetime) => reset_after(lifetime),
        Fault::Outage => {
            server.fails_next_request = true;
            reset_after(Duration::ZERO)
        }
        Fault::Replaced => {
            server.uid += 1;
            reset_after(Duration::ZERO)
        }
    }
}

fn reset_after(lifetime: Duration) -> Response {
    let reset = stream::once(async move {
        tokio::time::advance(lifetime).await;
        Err::<String, io::Error>(io::ErrorKind::ConnectionReset.into())
    });
    Response::new(Body::from_stream(reset))
}

fn watcher_for(router: Router) -> Watcher {
    Watcher {
        usage: Default::default(),
        lags: Arc::default(),
        positions: watch::Sender::default(),
        client: Client::new(router, "default"),
        placement: Arc::new(Placement::new(Role::Global, "mesh-system".to_owned(), &[])),
        cluster: watch::Sender::default(),
    }
}

fn watch_namespaces(watcher: &Watcher) -> impl Future<Output = Infallible> {
    let namespaces = Collection::new(&watcher.client, Type::core("Namespace"), "");
    Mirror::new(watcher, namespaces, |cluster| &mut cluster.namespaces).run()
}

/// Watches namespaces for [`RUN_TIME`], and returns what the server saw.
async fn watch_under(fault: Fault) -> ApiServer {
    let server =
        ApiServer { fault, uid: 1, fails_next_request: false, lists: 0, watches: Vec::new() };
    let server = Arc::new(Mutex::new(server));
    let router: Router = Router::new().fallback(respond).with_state(Arc::clone(&server));
    let watcher = watcher_for(router);

    let watch = watch_namespaces(&watcher);
    tokio::time::timeout(RUN_TIME, watch).await.unwrap_err();

    server.lock().unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn resumes_after_connection_reset() {
    let server = watch_under(Fault::Reset(Duration::from_secs(1))).await;

    assert!(server.watches.len() > 1);
    assert_eq!(server.lists, 1);
}

#[tokio::test(start_paused = true)]
async fn lists_again_if_resource_version_may_be_invalid() {
    for fault in [Fault::Outage, Fault::Replaced, Fault::Empty] {
        let server = watch_under(fault).await;

        assert!(server.watches.len() > 1);
        assert!(server.lists >= server.watches.len(), "only {} lists", server.lists);
    }
}

#[tokio::test(start_paused = true)]
async fn backs_off_while_watches_keep_failing() {
    for fault in [Fault::Forbidden, Fault::Reset(Duration::ZERO)] {
        let delay = watch_under(fault).await.last_interval();

        assert!(delay >= MAX_BACKOFF / 2, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn resets_backoff_after_stable_watch() {
    let interval = watch_under(Fault::Reset(STABLE_AFTER)).await.last_interval();

    assert!(interval < STABLE_AFTER + 2 * INITIAL_BACKOFF, "{interval:?}");
}

#[tokio::test(start_paused = true)]
async fn reports_a_kind_that_cannot_be_listed_until_it_can() {
    let status = Arc::new(Mutex::new(StatusCode::INTERNAL_SERVER_ERROR));
    let respond = async |State(status): State<Arc<Mutex<StatusCode>>>, uri: Uri| {
        if uri.query().is_some_and(|query| query.contains("watch=true")) {
            return Response::new(Body::from_stream(stream::pending::<io::Result<String>>()));
        }
        let status = *status.lock().unwrap();
        let list = json!({"metadata": {"uid": "1", "resourceVersion": "7"}, "items": []});
        if status.is_success() { Json(list).into_response() } else { status.into_response() }
    };
    let watcher = watcher_for(Router::new().fallback(respond).with_state(status.clone()));

    let watch = watch_namespaces(&watcher);
    tokio::pin!(watch);
    for (code, is_reported) in [(500, true), (404, false), (500, true), (200, false)] {
        *status.lock().unwrap() = StatusCode::from_u16(code).unwrap();
        tokio::time::timeout(Duration::from_secs(20), &mut watch).await.unwrap_err();
        assert_eq!(watcher.problem().is_some(), is_reported, "{code}");
    }
}

/// Returns an object that serde_json rejects in several ways.
fn unusual_object(name: &str) -> Vec<u8> {
    let deep = "[".repeat(5000) + &"]".repeat(5000);
    let fields = format!(
        r#"[{{"time":"99999-01-01T00:00:00Z","fieldsV1":{{"f:\ud800?":1e999,"f:a":{deep}}}}}]"#
    );
    let metadata = format!(r#"{{"name":"{name}","resourceVersion":"8","managedFields":{fields}}}"#);
    let object = format!(r#"{{"metadata":{metadata},"status":{deep}}}"#);
    object.bytes().map(|byte| if byte == b'?' { 0xff } else { byte }).collect()
}

#[tokio::test(start_paused = true)]
async fn unusual_json_fails_no_list_or_watch() {
    let respond = async |uri: Uri| {
        let body = if uri.path().ends_with("/kube-system") {
            br#"{"metadata":{"uid":"1"}}"#.to_vec()
        } else if uri.query().is_some_and(|query| query.contains("watch=true")) {
            tokio::time::advance(Duration::from_secs(1)).await;
            [br#"{"type":"ADDED","object":"#, &*unusual_object("wätched"), b"}\n"].concat()
        } else {
            [br#"{"metadata":{"resourceVersion":"7"},"items":["#, &*unusual_object("listed"), b"]}"]
                .concat()
        };
        Body::from_stream(stream::iter(body).map(|byte| io::Result::Ok(vec![byte])))
    };
    let watcher = watcher_for(Router::new().fallback(respond));

    let watch = watch_namespaces(&watcher);
    tokio::time::timeout(Duration::from_secs(5), watch).await.unwrap_err();

    for name in ["listed", "wätched"] {
        assert!(watcher.cluster.borrow().namespaces.get("", name).is_some(), "{name}");
    }
}

/// Returns a zone's watcher, whose probes get the resource version 9, and whose watches deliver that after `delay`.
fn probing_watcher(
    tasks: &mut JoinSet<Infallible>,
    probe_status: StatusCode,
    delay: Duration,
) -> Watcher {
    let arrival = Instant::now() + delay;
    let respond = move |method: http::Method, uri: Uri| async move {
        let object = json!({"metadata": {"name": "own", "resourceVersion": "9"}});
        if method == http::Method::PATCH {
            return (probe_status, Json(object)).into_response();
        }
        if !uri.query().is_some_and(|query| query.contains("watch=true")) {
            let list = json!({"metadata": {"uid": "1", "resourceVersion": "7"}, "items": []});
            return Json(list).into_response();
        }

        let event = stream::once(async move {
            tokio::time::sleep_until(arrival).await;
            io::Result::Ok(format!("{}\n", json!({"type": "MODIFIED", "object": object})))
        });
        Response::new(Body::from_stream(event.chain(stream::pending())))
    };

    let mut watcher = watcher_for(Router::new().fallback(respond));
    Arc::make_mut(&mut watcher.placement).pod_name = Some("own".to_owned());
    let all = |kind| Collection::new(&watcher.client, Type::core(kind), "");
    tasks.spawn(Mirror::new(&watcher, all("Pod"), |cluster| &mut cluster.pods).run());
    tasks.spawn(Mirror::new(&watcher, all("Service"), |cluster| &mut cluster.services).run());
    watcher
}

#[tokio::test(start_paused = true)]
async fn silent_watch_is_not_current_until_the_probe_arrives() {
    let mut tasks = JoinSet::new();
    let watcher = probing_watcher(&mut tasks, StatusCode::OK, Duration::from_secs(30));
    let catch_up = watcher.catch_up();
    tokio::pin!(catch_up);

    tokio::time::timeout(Duration::from_secs(29), &mut catch_up).await.unwrap_err();
    assert!(watcher.is_behind());
    assert!(watcher.problem().unwrap().contains("at least 29 s behind"));

    tokio::time::timeout(Duration::from_secs(5), catch_up).await.unwrap();
    assert!(!watcher.is_behind());
    assert_eq!(watcher.problem(), None);
}

#[tokio::test(start_paused = true)]
async fn throttled_probe_confirms_nothing() {
    let mut tasks = JoinSet::new();
    let watcher = probing_watcher(&mut tasks, StatusCode::TOO_MANY_REQUESTS, Duration::ZERO);
    watcher.set_stale(true);
    tokio::time::timeout(RUN_TIME, watcher.catch_up()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn refused_probe_is_reported_and_holds_nothing_back() {
    let mut tasks = JoinSet::new();
    let watcher = probing_watcher(&mut tasks, StatusCode::FORBIDDEN, Duration::from_secs(30));
    tokio::time::timeout(Duration::from_secs(1), watcher.catch_up()).await.unwrap();
    assert!(watcher.problem().unwrap().contains("status 403"));
}

#[test]
fn list_is_decoded_as_it_arrives_and_only_if_it_is_complete() {
    let items = [vec![1; 300], vec![2; 5]];
    let list = [field(1, &field(2, b"7")), field(2, &items[0]), field(2, &items[1])].concat();
    let response = [b"k8s\0".to_vec(), field(1, b"types"), field(2, &list), field(3, b"")].concat();

    let decode = |bytes: &[u8]| {
        let mut decoder = crate::protobuf::ListDecoder::default();
        let mut items = Vec::new();
        for byte in bytes {
            decoder.extend(&[*byte]);
            items.extend(decoder.next_item().unwrap());
        }
        decoder.finish().map(|version| (version, items))
    };
    let (version, decoded) = decode(&response).unwrap();
    assert_eq!(version, "7");
    assert_eq!(decoded, items);

    for length in 0..response.len() - 2 {
        assert!(decode(&response[..length]).is_err(), "{length}");
    }
}

/// Encodes a length-delimited protobuf field.
fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

fn envelope(message: &[u8]) -> Vec<u8> {
    [b"k8s\0", &*field(2, message)].concat()
}

#[tokio::test(start_paused = true)]
async fn reads_protobuf_in_any_chunks_and_with_invalid_utf8() {
    let object = |name: &str| {
        let annotation = [field(1, b"kuma.io/mesh"), field(2, b"a\xff")].concat();
        let metadata = [field(1, name.as_bytes()), field(5, b"1"), field(12, &annotation)];
        field(1, &metadata.concat())
    };
    let respond = move |uri: Uri, headers: http::HeaderMap| async move {
        assert!(headers["accept"].to_str().unwrap().starts_with(crate::protobuf::MEDIA_TYPE));

        let is_watch = uri.query().is_some_and(|query| query.contains("watch=true"));
        let body = if uri.path().ends_with("/kube-system") {
            envelope(&object("kube-system"))
        } else if is_watch {
            let raw = field(1, &envelope(&object("watched")));
            let event = [field(1, b"ADDED"), field(2, &raw)].concat();
            [&u32::try_from(event.len()).unwrap().to_be_bytes(), &*event].concat()
        } else {
            envelope(&[field(1, &field(2, b"7")), field(2, &object("listed"))].concat())
        };
        let chunks = stream::iter(body).map(|byte| io::Result::Ok(vec![byte]));
        let chunks = chunks.chain(stream::pending().take(usize::from(is_watch)));
        ([("content-type", crate::protobuf::MEDIA_TYPE)], Body::from_stream(chunks))
    };
    let watcher = watcher_for(Router::new().fallback(respond));
    tokio::time::timeout(Duration::from_secs(5), watch_namespaces(&watcher)).await.unwrap_err();

    let cluster = watcher.cluster.borrow();
    for name in ["listed", "watched"] {
        assert_eq!(cluster.namespaces.get("", name).unwrap().mesh.as_deref(), Some("a\u{fffd}"));
    }
}

#[tokio::test(start_paused = true)]
async fn lists_from_a_cache_that_always_lags() {
    const LAG_SECONDS: u64 = 20;

    // The resource version is the time in seconds.
    let started = Instant::now();
    let respond = move |method: http::Method, uri: Uri| async move {
        let latest = started.elapsed().as_secs();
        let mut parameters = uri.query().unwrap_or_default().split('&');
        let wanted =
            parameters.find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse::<u64>().ok());
        if method == http::Method::GET && wanted.is_some_and(|wanted| wanted + LAG_SECONDS > latest)
        {
            return StatusCode::GATEWAY_TIMEOUT.into_response();
        }

        let metadata = json!({"uid": "1", "resourceVersion": latest.to_string()});
        Json(json!({"metadata": metadata, "items": []})).into_response()
    };
    let mut watcher = watcher_for(Router::new().fallback(respond));
    Arc::make_mut(&mut watcher.placement).pod_name = Some("own".to_owned());

    let pods = Collection::new(&watcher.client, Type::core("Pod"), "");
    let mirror = Mirror::new(&watcher, pods, |cluster| &mut cluster.pods);
    tokio::time::timeout(RUN_TIME, mirror.listing_from_cache(Probed::Pod).run()).await.unwrap_err();
    assert!(watcher.cluster.borrow().pods.cluster.is_some());
}

//! Connection failures during a request.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::streams::read_head;
use crate::ads::{Authority, ControlPlane};
use crate::cases::state;
use crate::process::Envoy;
use crate::traffic::{ALLOW, Client, MESH, api, host, serve, web};

/// Runs `web` on the first host and an instance of `api` on each other one.
async fn start(hosts: &[String]) -> (ControlPlane, Vec<Envoy>) {
    start_with(MESH, hosts).await
}

async fn start_with(mesh: &str, hosts: &[String]) -> (ControlPlane, Vec<Envoy>) {
    let names = ["web-1", "api-1", "api-2"];
    let mut documents = vec![mesh.to_owned(), ALLOW.to_owned(), web(&hosts[0])];
    documents.extend(names.iter().zip(hosts).skip(1).map(|(name, host)| api(name, host)));
    let authority = Arc::new(Authority::new());
    let state = state(1, "east", &[&documents.join("---\n")]);
    let plane = ControlPlane::start("east", state, &authority).await;
    let mut envoys = Vec::new();
    for (name, host) in names.iter().zip(hosts) {
        envoys.push(Envoy::start("default", name, host, &plane, &authority.pem));
        plane.wait_converged(&[&format!("default.{name}")]).await;
    }
    (plane, envoys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_get_but_not_post_on_closed_connection() {
    let hosts = [host(), host()];
    let listener = TcpListener::bind((hosts[1].as_str(), 18080)).await.unwrap();
    let (received, mut requests) = mpsc::unbounded_channel();
    let mut application = JoinSet::new();
    // The application closes each connection when its second request arrives.
    application.spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            received.send(read_head(&mut socket).await).unwrap();
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            let _ = received.send(read_head(&mut socket).await);
        }
    });
    let _mesh = start(&hosts).await;
    let mut client = Client::connect(&hosts[0], 9001).await;
    for _ in 0..5 {
        assert_eq!(client.get().await, (200, String::new()));
    }
    let mut socket = TcpStream::connect((hosts[0].as_str(), 9001)).await.unwrap();
    socket.write_all(b"POST / HTTP/1.1\r\nhost: api\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    assert!(read_head(&mut socket).await.unwrap().starts_with("HTTP/1.1 503"));
    let heads = std::iter::from_fn(|| requests.try_recv().ok()).flatten();
    assert_eq!(heads.filter(|head| head.starts_with("POST")).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_that_skips_default_retries_sends_get_once() {
    let hosts = [host(), host()];
    let listener = TcpListener::bind((hosts[1].as_str(), 18080)).await.unwrap();
    let (received, mut requests) = mpsc::unbounded_channel();
    let mut application = JoinSet::new();
    application.spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            received.send(read_head(&mut socket).await).unwrap();
        }
    });
    let mesh = format!("{MESH}skipCreatingInitialPolicies: [MeshRetry]\n");
    let _mesh = start_with(&mesh, &hosts).await;
    assert_eq!(Client::connect(&hosts[0], 9001).await.get().await.0, 503);
    assert_eq!(std::iter::from_fn(|| requests.try_recv().ok()).flatten().count(), 1);
}

fn retry_policy(update_frequency: u32) -> String {
    format!(
        "type: MeshRetry\nname: all\nmesh: default\nspec: {{to: [{{targetRef: {{kind: Mesh}}, default: \
         {{http: {{numRetries: 5, hostSelection: [{{predicate: OmitPreviousPriorities, \
         updateFrequency: {update_frequency}}}]}}}}}}]}}\n"
    )
}

/// Fails four attempts of a request. During the one at `index`, the caller gets a new cluster with one priority less.
async fn replace_cluster_between_retries(update_frequency: u32, index: usize) {
    let hosts = [host(), host(), host()];
    let first = TcpListener::bind((hosts[1].as_str(), 18080)).await.unwrap();
    let second = TcpListener::bind((hosts[2].as_str(), 18080)).await.unwrap();
    let (plane, _envoys) = start(&hosts).await;

    let retry = retry_policy(update_frequency);
    let others = [web(&hosts[0]), api("api-1", &hosts[1])].join("---\n");
    let update = async |version: u64, labels: &str| {
        let instance = format!("{}labels: {labels}\n", api("api-2", &hosts[2]));
        let timeout = super::timeouts(&format!("{{connectionTimeout: {version}0s}}"));
        plane.set(state(version, "east", &[MESH, ALLOW, &retry, &timeout, &others, &instance]));
        plane.wait_converged(&["default.web-1"]).await;
    };
    update(2, "{higuma.io/silent: 'true'}").await;

    let application = async {
        for (attempt, status) in [503, 503, 503, 503, 200].into_iter().enumerate() {
            let accepted = tokio::select! {
                accepted = first.accept() => accepted,
                accepted = second.accept() => accepted,
            };
            let (mut socket, _) = accepted.unwrap();
            read_head(&mut socket).await.unwrap();
            if attempt == index {
                update(3, "{}").await;
            }

            let response =
                format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let mut client = Client::connect(&hosts[0], 9001).await;
    let both = async { tokio::join!(client.get(), application) };
    let ((status, _), ()) = tokio::time::timeout(super::TIMEOUT, both).await.unwrap();
    assert_eq!(status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_continue_with_fewer_priorities() {
    for update_frequency in [1, 2] {
        for index in [1, 2] {
            replace_cluster_between_retries(update_frequency, index).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_get_when_instance_is_unresponsive() {
    let (hosts, mut applications) = ([host(), host(), host()], JoinSet::new());
    for (host, name) in hosts[1..].iter().zip(["one", "two"]) {
        serve(&mut applications, TcpListener::bind((host.as_str(), 18080)).await.unwrap(), name);
    }
    let (_plane, envoys) = start(&hosts).await;
    let mut client = Client::connect(&hosts[0], 9001).await;
    let connected = async { while client.get().await.1 != "two" {} };
    tokio::time::timeout(super::TIMEOUT, connected).await.unwrap();

    // Envoy's workers keep serving until one of its threads has handled the signal.
    let pid = Pid::from_child(&envoys[2].process);
    kill_process(pid, Signal::STOP).unwrap();
    waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();

    // Round robin sends one of them over the open connection. Detection takes 10 s.
    for _ in 0..2 {
        let response = tokio::time::timeout(Duration::from_secs(20), client.get()).await;
        assert_eq!(response, Ok((200, "one".to_owned())));
    }
}

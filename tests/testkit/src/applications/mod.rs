//! Transparency tests: scripted clients and applications that must observe the same through a mesh
//! as without one.

mod cases;
mod script;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

pub use cases::{Case, LARGE_BODY_BYTES, all as cases};
use script::{FAILED, run_script};

/// The data received by the client and, per connection, by the application.
#[derive(Debug, Default, PartialEq, Eq)]
struct Transcripts {
    client: Vec<String>,
    application: Vec<Vec<String>>,
}

/// Cases that run concurrently, each on several network paths.
#[derive(Default)]
pub struct Runs(JoinSet<(&'static str, String, Result<Transcripts, String>)>);

impl Runs {
    /// Starts a case on the named path. `client` must lead to `application`.
    pub fn start(&mut self, case: &Case, path: &str, client: TcpStream, application: TcpListener) {
        let (case, path) = (case.clone(), path.to_owned());
        self.0.spawn(async move {
            let run = tokio::time::timeout(cases::timeout(), run_case(&case, client, application));
            let result = run.await.unwrap_or_else(|timeout| Err(timeout.into()));
            (case.name, path, result.map_err(|error| error.to_string()))
        });
    }

    /// Waits for all runs, and compares each with a run of its case over a direct connection.
    ///
    /// # Errors
    /// Lists the differences. Also fails if a case does not work without a mesh.
    pub async fn finish(mut self) -> anyhow::Result<()> {
        const DIRECT: &str = "direct";
        for case in cases() {
            let application = TcpListener::bind("127.0.0.1:0").await?;
            let client = TcpStream::connect(application.local_addr()?).await?;
            self.start(&case, DIRECT, client, application);
        }
        let results = self.0.join_all().await.into_iter();
        let results: BTreeMap<_, _> = results.map(|(case, path, r)| ((case, path), r)).collect();
        let mut differences = Vec::new();
        for ((case, path), meshed) in &results {
            let direct = &results[&(*case, DIRECT.to_owned())];
            let text = format!("{direct:#?}");
            let works = direct.is_ok() && !text.contains(FAILED);
            anyhow::ensure!(works, "{case}, without a mesh: {text}");
            if meshed != direct {
                differences.push(format!("{case}, {path}: {meshed:#?}\ndirectly: {text}"));
            }
        }
        anyhow::ensure!(differences.is_empty(), "{}", differences.join("\n\n"));
        Ok(())
    }
}

/// Runs the client and application scripts against each other.
async fn run_case(
    case: &Case,
    client: TcpStream,
    listener: TcpListener,
) -> io::Result<Transcripts> {
    let application: Arc<[_]> = case.application.as_slice().into();
    let (mut connections, mut transcripts) = (JoinSet::new(), Transcripts::default());
    let client = run_script(client, &case.client);
    tokio::pin!(client);
    let mut open = None;
    while open.is_none() || transcripts.application.is_empty() {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, steps) = (accepted?.0, application.clone());
                connections.spawn(async move { run_script(stream, &steps).await.1 });
            }
            (stream, transcript) = &mut client, if open.is_none() => {
                transcripts.client = transcript;
                open = Some(stream);
            }
            Some(transcript) = connections.join_next() => transcripts.application.push(transcript?),
        }
    }
    while let Some(transcript) = connections.try_join_next() {
        transcripts.application.push(transcript?);
    }
    Ok(transcripts)
}

use serde_json::{Value, json};

use super::data::Natural;
use super::*;
use crate::history::{Operation, Outcome};
use crate::nemesis::Fault;
use crate::run::{FaultEvent, RunDir, RunRecord};
use crate::verdict::{CheckResult, Verdict};

/// Input that must be escaped.
const HOSTILE: &str = "</pre><script>alert('x' & \"y\")</script>\u{0}\u{1b}[31m";

fn record() -> RunRecord {
    RunRecord {
        id: "a7".into(),
        test: "register".into(),
        nemesis: "mixed".into(),
        database: format!("processes {HOSTILE}"),
        seed: 42,
        seconds: 10,
        mutant: None,
        version: "higuma 0.1.0".into(),
        started_at: "2026-11-25T13:00:00Z".into(),
        replay: "make chaos TEST=register SEED=42".into(),
        ended: Some(12_000_000),
        healed: Some(10_000_000),
        harness_failures: Vec::new(),
    }
}

fn operation(id: u64, start: u64, outcome: Outcome) -> Operation {
    Operation {
        id,
        client: format!("client-{}", id % 3),
        node: "global-1".into(),
        class: "write".into(),
        start,
        end: start + 5_000,
        call: json!({"is": "write", "key": "a", "value": id}),
        outcome,
    }
}

fn done() -> Outcome {
    Outcome::Done { response: Value::Null }
}

fn fault(failure: Option<&str>) -> FaultEvent {
    FaultEvent {
        fault: Fault::Kill { nodes: vec!["global-1".into(), "global-2".into()] },
        installing: 2_000_000,
        installed: failure.is_none().then_some(2_100_000),
        healing: Some(4_000_000),
        healed: Some(4_500_000),
        failure: failure.map(str::to_owned),
        fail_stop: None,
    }
}

fn verdict(result: CheckResult) -> Verdict {
    let stats = vec![("keys".into(), "5".into())];
    Verdict { checker: "linearizable".into(), result, stats }
}

/// A run directory in the format that a real run writes.
struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new(operations: &[Operation], faults: &[FaultEvent], verdicts: &[Verdict]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Self { dir };
        let run = RunDir::open(fixture.dir.path());
        run.write_record(&record()).unwrap();
        run.write_faults(faults).unwrap();
        run.write_verdicts(verdicts).unwrap();
        let lines: String = operations.iter().map(|o| json!(o).to_string() + "\n").collect();
        std::fs::write(run.history(), lines).unwrap();
        std::fs::create_dir(run.logs()).unwrap();
        fixture
    }

    fn render(&self) -> String {
        render(self.dir.path()).unwrap();
        let page = std::fs::read_to_string(self.dir.path().join("report.html")).unwrap();
        assert_well_formed(&page);
        page
    }
}

/// Asserts that all tags are balanced, which shows that run data was escaped.
fn assert_well_formed(page: &str) {
    let (head, rest) = page.split_once("<style>").unwrap();
    let (_, rest) = rest.split_once("</style></head><body>").unwrap();
    let (body, tail) = rest.rsplit_once("<script>").unwrap();
    assert!(!head.contains("<script") && !body.contains("<script"), "injected script");
    assert_eq!(tail.split_once("</script>").unwrap().1, "</body></html>");
    let mut open = Vec::new();
    for part in body.split('<').skip(1) {
        let (tag, _) = part.split_once('>').expect("unterminated tag");
        let name = tag.split([' ', '/']).find(|name| !name.is_empty()).unwrap();
        if tag.starts_with('/') {
            assert_eq!(open.pop(), Some(name), "before <{part}");
        } else if !tag.ends_with('/') && name != "input" {
            open.push(name);
        }
    }
    assert_eq!(open, [""; 0], "unclosed tags");
}

#[test]
fn renders_violation() {
    let operations: Vec<Operation> = (0..9).map(|id| operation(id, id * 900_000, done())).collect();
    let reason = format!("7 was read after 8 {HOSTILE}");
    let violated = verdict(CheckResult::Violated { reason, operations: vec![3, 5, 77] });
    let page = Fixture::new(&operations, &[fault(None)], &[violated]).render();
    for section in ["checkers", "timeline", "latency", "availability", "faults", "counts", "logs"] {
        assert!(page.contains(&format!("<section id=\"{section}\">")), "{section}");
    }
    assert!(page.contains("<p class=\"verdict\">Violated</p>"));
    assert!(page.contains("make chaos TEST=register SEED=42</code>"));
    assert!(page.contains("7 was read after 8 &lt;/pre&gt;&lt;script&gt;alert('x' &amp; &quot;"));
    assert!(page.contains("#3 write key=a value=3 → done"), "drawn");
    assert!(page.contains("<td class=\"n\">5</td><td>client-2</td><td>global-1</td>"), "listed");
    assert!(page.contains("Flagged but missing from the history: #77."));
    assert_eq!(page.matches("class=\"flagged\" d=").count(), 2, "marked in the timeline");
    assert!(page.contains("kill global-1, global-2"));
    assert!(page.contains("9 operations drawn as 9 bars"));
}

#[test]
fn harness_failure_is_not_a_verdict() {
    let operations = [operation(0, 0, done())];
    let page = Fixture::new(
        &operations,
        &[fault(Some("no <loop> device"))],
        &[verdict(CheckResult::Held)],
    )
    .render();
    assert!(page.contains("<p class=\"verdict\">Harness failed</p>"));
    assert!(page.contains("<li>kill global-1, global-2: no &lt;loop&gt; device</li>"));
    assert!(page.contains("failed: no &lt;loop&gt; device"), "listed in the fault table");
    assert!(page.contains("this run is inconclusive"));
}

#[test]
fn counts_outcomes_separately() {
    let rejected = || Outcome::Rejected { reason: "412".into() };
    let unknown = || Outcome::Unknown { reason: "reset".into() };
    let mut operations: Vec<Operation> =
        (0..6).map(|id| operation(id, id * 1_000, done())).collect();
    operations.extend((6..9).map(|id| operation(id, id * 1_000, rejected())));
    operations.push(operation(9, 9_000, unknown()));
    let page = Fixture::new(&operations, &[], &[verdict(CheckResult::Held)]).render();
    assert!(page.contains("<p class=\"verdict\">Held</p>"));
    for expected in
        ["done\"><b>6</b> done", "rejected\"><b>3</b> rejected", "unknown\"><b>1</b> unknown"]
    {
        assert!(page.contains(expected), "{expected}");
    }
}

#[test]
fn aborted_run_reports_missing_data() {
    let fixture = Fixture::new(&[operation(0, 0, done())], &[], &[]);
    let run = RunDir::open(fixture.dir.path());
    let mut history = std::fs::read(run.history()).unwrap();
    history.extend(b"{\"id\": 1, \"cli");
    std::fs::write(run.history(), history).unwrap();
    std::fs::remove_file(fixture.dir.path().join("verdicts.json")).unwrap();
    let page = fixture.render();
    assert!(page.contains("failed to read 1 line of history.jsonl; history.jsonl:2: "));
    assert!(page.contains("failed to read verdicts.json"));
    assert!(page.contains("<p class=\"verdict\">Undecided</p>"));

    let empty_dir = tempfile::tempdir().unwrap();
    let error = format!("{:#}", render(empty_dir.path()).unwrap_err());
    assert!(error.contains("is not a run directory: run.json not found"), "{error}");
}

#[test]
fn truncates_logs_at_line_boundary() {
    let fixture = Fixture::new(&[], &[], &[]);
    let logs = RunDir::open(fixture.dir.path()).logs();
    let line = "2026-11-25T13:00:00Z  INFO higuma_store: a line\n";
    std::fs::write(logs.join("global-1.log"), line.repeat(20_000)).unwrap();
    std::fs::write(logs.join("east.log"), format!("t ERROR bad {HOSTILE}\nt\u{1b}[2m WARN x\n"))
        .unwrap();
    let page = fixture.render();
    assert!(page.contains("global-1 <small>937 KiB, first 681 KiB omitted</small>"));
    assert!(page.contains("<pre><span>2026-11-25T13:00:00Z"), "starts at a line boundary");
    assert!(page.contains("east <small>71 B, 1 error</small>"));
    assert!(page.contains("<span class=\"error\">t ERROR bad &lt;/pre&gt;"));
    assert!(page.contains("<span class=\"warn\">t WARN x"), "ANSI colors are stripped");
}

#[test]
fn formats_json_log_lines() {
    let fixture = Fixture::new(&[], &[], &[]);
    let line = json!({
        "timestamp": "2026-11-25T13:00:00.5Z", "level": "WARN", "message": "no <leader>",
        "term": 3, "target": "higuma_store", "span": {"node": 1},
    });
    let logs = RunDir::open(fixture.dir.path()).logs();
    std::fs::write(logs.join("east.log"), format!("{line}\n{{\"a\": 1}}\n")).unwrap();
    let page = fixture.render();
    let expected = "<span class=\"warn\">2026-11-25T13:00:00.5Z  WARN higuma_store: no \
        &lt;leader&gt; term=3 span=(node=1)\n</span>";
    assert!(page.contains(expected));
    assert!(page.contains("<span>{&quot;a&quot;: 1}\n</span>"));
}

#[test]
fn aggregates_long_history() {
    let operations: Vec<Operation> = (0..30_000)
        .map(|id| {
            operation(
                id,
                id * 390,
                if id == 15_000 { Outcome::Unknown { reason: "reset".into() } } else { done() },
            )
        })
        .collect();
    let page = Fixture::new(&operations, &[fault(None)], &[verdict(CheckResult::Held)]).render();
    assert!(page.len() < 400_000, "{} bytes", page.len());
    assert!(
        page.contains("30\u{202f}000 operations drawn as 5 bars"),
        "the unknown outcome stays visible"
    );
    assert!(page.contains("marks for 30\u{202f}000 operations"));
}

#[test]
fn overlapping_faults_get_separate_rows() {
    let at = |installing: u64, healed: u64| FaultEvent {
        installing,
        healed: Some(healed),
        ..fault(None)
    };
    // Each label covers about 150 of the 1000 time units.
    let faults = [at(0, 300), at(100, 120), at(200, 260), at(300, 310), at(700, 750)];
    assert_eq!(timeline::fault_rows(&faults, 1000), [0, 1, 2, 0, 0]);
}

#[test]
fn sorts_names_naturally() {
    let mut names = ["client-10", "west", "client-2", "client-1", "east", ""];
    names.sort_by(|a, b| Natural(a).cmp(&Natural(b)));
    assert_eq!(names, ["", "client-1", "client-2", "client-10", "east", "west"]);
}

#[test]
fn formats_calls_and_responses_compactly() {
    let cases = [
        (json!({"is": "write", "key": "a", "value": [1, null]}), "write key=a value=[1, –]"),
        (json!({"write": {"key": "a"}}), "write key=a"),
        (json!({"a": 1, "b": {"c": true}}), "a=1 b=(c=true)"),
        (json!("plain"), "plain"),
    ];
    for (value, expected) in cases {
        assert_eq!(format::brief(&value), expected);
    }
}

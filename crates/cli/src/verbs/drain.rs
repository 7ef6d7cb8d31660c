//! `higuma zone drain` and `undrain`: whether proxies of other zones lead into a zone.

use std::time::Instant;

use serde_json::{Value, json};

use super::zone::at_global;
use super::{Session, wait};
use crate::args::{DrainArgs, UndrainArgs};
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{note, print};

pub(crate) async fn drain(args: &DrainArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection)?.client, &args.name);
    let started = Instant::now();
    let answer = client.send(&Request::post(&["zones", zone, "_drain"], json!({}))).await;
    let answer = at_global(answer)?.body;
    if let Some(alone) = only_here(&answer) {
        note(alone);
    }
    if !args.wait {
        return print(format!(
            "zone {zone} is draining: `higuma zone drain {zone} --wait` says when no other zone leads there any more"
        ));
    }
    let version = answer["version"].as_u64().unwrap_or_default();
    let excluded = wait::until_others_run(&client, zone, version, args.timeout).await?;
    let took = started.elapsed().as_secs_f64();
    let result = match answer["total"].as_u64().unwrap_or_default() {
        0 => "drained: no proxy in another zone sends new calls there".to_owned(),
        total => format!("partly drained: it still receives calls to {total} destination(s)"),
    };
    print(format!("zone {zone} is {result} ({took:.1} s){excluded}"))
}

pub(crate) async fn undrain(args: &UndrainArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection)?.client, &args.name);
    let answer = client.send(&Request::post(&["zones", zone, "_undrain"], json!({}))).await;
    let changed = at_global(answer)?.body["changed"] == true;
    let how = if changed { "no longer draining" } else { "it was not draining" };
    print(format!("zone {zone}: {how}"))?;
    args.waiting.confirm(&client, None).await
}

/// The services and subsets for which other zones go on needing this one.
fn only_here(answer: &Value) -> Option<String> {
    let named = answer["onlyHere"].as_array().filter(|named| !named.is_empty())?;
    let text = |service: &Value, of: &str| service[of].as_str().unwrap_or("-").to_owned();
    let each = named.iter().map(|one| {
        let tags = one["tags"].as_object().into_iter().flatten();
        let tags = tags.map(|(key, _)| format!(", {key}: {}", text(&one["tags"], key)));
        format!(
            "  {} of mesh {}{}",
            text(one, "service"),
            text(one, "mesh"),
            tags.collect::<String>()
        )
    });
    let mut lines = vec![
        "no other zone can serve these destinations, so calls from elsewhere still come here:"
            .to_owned(),
    ];
    lines.extend(each);
    let more = answer["total"].as_u64().unwrap_or_default().saturating_sub(named.len() as u64);
    if more > 0 {
        lines.push(format!("  and {more} more"));
    }
    Some(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_no_other_zone_has_are_named() {
        let db = json!({"mesh": "shop", "service": "db", "tags": {"version": "v2"}});
        let said = only_here(&json!({"onlyHere": [db], "total": 3})).unwrap();
        assert!(
            said.ends_with("still come here:\n  db of mesh shop, version: v2\n  and 2 more"),
            "{said}"
        );
        assert_eq!(only_here(&json!({"onlyHere": [], "total": 0})), None);
    }
}

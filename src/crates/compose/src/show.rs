//! Renders a compose plan, which is the list of changes that `compose apply` would make, as text or as JSON.

use crate::{Change, Plan, RouteChange, Symbol};
use serde_json::{Value, json};
use std::fmt::Write;

/// Formats a compose plan as one line per change with its details indented below, followed by the summary.
pub fn plan_text(plan: &Plan) -> String {
    let mut out = String::new();
    for change in &plan.changes {
        let _ = writeln!(
            out,
            "{:<3} {} {}: {}{}",
            change.symbol.text(),
            change.kind,
            change.name,
            change.about,
            tail(change)
        );
        if let Some(command) = &change.command {
            let _ = writeln!(out, "      to remove it: {command}");
        }
        for field in &change.fields {
            let _ = writeln!(out, "      {}: {} → {}", field.field, word(&field.old), word(&field.new));
        }
        for route in change.routes.iter().filter(|_| change.symbol != Symbol::Delete) {
            let _ = writeln!(out, "      {}", route_text(route));
        }
    }
    let _ = writeln!(out, "{}", plan.summary());
    out
}

fn tail(change: &Change) -> String {
    if change.symbol == Symbol::Keep {
        return String::new();
    }
    let on = if change.peers.is_empty() { String::new() } else { format!("  [{}]", change.peers.join(", ")) };
    let flows = match (change.kind, change.cuts_flows, change.symbol) {
        ("service", true, _) => ", open connections will be closed",
        ("service", false, Symbol::Change) => ", open connections are kept",
        _ => "",
    };
    format!("{on}{flows}")
}

fn word(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn route_text(route: &RouteChange) -> String {
    let (symbol, words) = (route.symbol.text(), route.words());
    match (route.symbol, route.old_priority) {
        (Symbol::Keep, _) => format!("{symbol} route {words}, not in the file, kept"),
        (Symbol::Delete, _) => format!("{symbol} route {words}"),
        (_, Some(old)) if old != route.priority => {
            format!("{symbol} route {words}, priority {old} → {}", route.priority)
        }
        _ => format!("{symbol} route {words}, priority {}", route.priority),
    }
}

pub fn plan_object(plan: &Plan) -> Value {
    let counts = plan.counts();
    json!({
        "changes": plan.changes,
        "warnings": plan.warnings,
        "summary": {"add": counts.add, "change": counts.change, "delete": counts.delete},
        "pending": !plan.is_empty(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Live, export, plan, tests::world};

    const SERVICES: &str = "services:
  - name: video
    source_peer: london
    target_peer: tokyo
    qos: { bandwidth_limit_mbps: 100 }
    routes:
      - { dest_cidr: 10.71.2.0/24 }
      - { source_cidr: 10.71.1.0/24, dest_cidr: 10.71.3.0/24, priority: 200 }
";

    #[test]
    fn a_plan_as_people_read_it() {
        let peers = ["london", "tokyo"].into_iter().zip(0..).map(|(name, n)| world::live_peer(n, name, 2, true));
        let mut live = Live { peers: peers.collect(), ..Live::default() };
        let file = world::file_of(&format!("{}{SERVICES}", export(&live, &[], false).text));
        let plan_of = |live: &Live| plan_text(&plan(&file, live, &world::contacts(&file, live), true));
        let first = plan_of(&live);
        for step in crate::steps(&file, &live, &plan(&file, &live, &world::contacts(&file, &live), true), None) {
            world::carry_out(&mut live, &file, &step);
        }
        live.services[0].bandwidth_limit_mbps = 50;
        live.services[0].routes.pop();
        insta::assert_snapshot!(format!("{first}\n{}", plan_of(&live)));
    }
}

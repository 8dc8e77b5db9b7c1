//! Implements the `mokv top` command.

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use futures_util::future::OptionFuture;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output;
use mokv_cli::output::escape::escaped;
use mokv_cli::output::table::Table;
use mokv_cli::output::wrap::wrap;
use mokv_cli::process::child::ChildSignals;
use mokv_cli::process::terminal::{self, Keyboard};
use mokv_client::Client;
use mokv_client::messages::{DiagnoseResponse, NodeReport, Severity};
use mokv_server::server::config::parse_duration;
use tokio::time::sleep;

use crate::commands::doctor::redundancy;

/// Maximum number of lines that `mokv top` uses for problems. The same limit applies to recent events.
const LINES_MAX: usize = 8;

/// Show a live view of nodes, problems and recent events
///
/// The SYNC and WRITE columns show the 99th percentile latency of log syncs and writes over the last minute. Press
/// q to exit.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration)]
    interval: Duration,

    /// Print once and exit. This is the default if standard output is not a terminal
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl TopArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        if self.once || !io::stdout().is_terminal() {
            return Ok(output::styled(&page(&client.diagnose().await?, terminal::width()))?);
        }
        let (mut signals, keyboard) = (ChildSignals::new()?, Keyboard::open());
        let quit = OptionFuture::from(keyboard.as_ref().map(|keyboard| keyboard.pressed(b"qQ")));
        tokio::select! {
            biased;
            () = signals.end() => Ok(()),
            Some(()) = quit => Ok(()),
            failed = self.refresh(&client) => failed,
        }
    }

    /// Redraws the screen at every interval. Returns only if the terminal cannot be written.
    async fn refresh(&self, client: &Client) -> Result<(), Failure> {
        loop {
            let text = match client.diagnose().await {
                Ok(diagnosis) => page(&diagnosis, terminal::width()),
                Err(error) => wrap("", &escaped(&error.to_string()), 0, terminal::width()),
            };
            // Move the cursor to the top left, redraw, and clear anything left over from the previous frame.
            output::styled(&format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")))?;
            sleep(self.interval).await;
        }
    }
}

fn page(diagnosis: &DiagnoseResponse, width: Option<usize>) -> String {
    let DiagnoseResponse { findings, nodes, events, .. } = diagnosis;
    let headings = ["NODE", "STATE", "LAG", "SYNC", "WRITE", "WRITES/S", "DISK", "MEMORY", "VERSION"];
    let table = Table::new(&headings, nodes.iter().map(|node| row(node).to_vec()).collect());
    let bold = output::use_colour(&io::stdout());
    let mut text = format!("{}\n\n", redundancy(diagnosis, width.is_some()));
    text.push_str(&table.without_optional(&["VERSION", "MEMORY", "LAG"], width).render(width, bold));
    let urgent = findings.iter().filter(|finding| finding.severity() != Severity::Info);
    let urgent = urgent.map(|finding| format!("{}: {}", finding.severity().name(), finding.summary));
    section(&mut text, urgent, width);
    let events = events.iter().map(|event| format!("{} {}: {}", time_of_day(event.time_ms), event.node, event.text));
    section(&mut text, events, width);
    text
}

/// Appends as many whole entries to `text` as fit into `LINES_MAX` lines, but at least one.
fn section(text: &mut String, entries: impl Iterator<Item = String>, width: Option<usize>) {
    // Keep the last column free, because clearing the rest of a full line also erases its last character.
    let width = width.map(|width| width.saturating_sub(1));
    let mut lines = 0;
    for (index, entry) in entries.enumerate() {
        let paragraph = wrap("", &escaped(&entry), 2, width);
        lines += paragraph.lines().count();
        if index > 0 && lines > LINES_MAX {
            break;
        }
        text.push_str(if index == 0 { "\n" } else { "" });
        text.push_str(&paragraph);
    }
}

fn row(node: &NodeReport) -> [String; 9] {
    let or_dash = |is_known: bool, text: String| if is_known { text } else { "-".to_owned() };
    let millis = |micros: u64| or_dash(micros > 0, format!("{} ms", micros.div_ceil(1000)));
    let used = node.disk_bytes.saturating_sub(node.disk_free_bytes);
    [
        node.name.clone(),
        if node.answers { node.state.clone() } else { "no answer".to_owned() },
        node.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        millis(node.sync_p99_us),
        millis(node.write_p99_us),
        or_dash(node.answers, node.writes_per_second.to_string()),
        or_dash(node.disk_bytes > 0, format!("{} %", (used * 100).checked_div(node.disk_bytes).unwrap_or(0))),
        or_dash(node.process_memory_bytes > 0, output::bytes(node.process_memory_bytes)),
        or_dash(node.answers, node.version.clone()),
    ]
}

/// Formats a timestamp as `HH:MM:SS`. Uses UTC to match the server logs.
fn time_of_day(time_ms: u64) -> String {
    let seconds = time_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use mokv_client::messages::Event;

    use super::*;

    #[test]
    fn long_entries_wrap_and_the_section_keeps_its_height() {
        let mut text = String::new();
        section(&mut text, (0..LINES_MAX).map(|_| "one two three".to_owned()), Some(10));
        assert_eq!(text, format!("\n{}", "one two\n  three\n".repeat(LINES_MAX / 2)));
    }

    #[test]
    fn page_shows_nodes_and_recent_events() {
        let node = NodeReport {
            name: "node-1".into(),
            answers: true,
            state: "leader".into(),
            sync_p99_us: 2500,
            disk_bytes: 200,
            disk_free_bytes: 50,
            ..NodeReport::default()
        };
        let silent = NodeReport { name: "node-2".into(), ..NodeReport::default() };
        let event =
            Event { time_ms: 3_723_000, node: "node-1".into(), text: "node-1 leads".into(), ..Event::default() };
        let page = page(
            &DiagnoseResponse { nodes: vec![node, silent], events: vec![event], voters: 2, ..Default::default() },
            None,
        );
        assert!(page.contains("node-1  leader     -    3 ms  -      0         75 %"), "{page}");
        assert!(page.contains("node-2  no answer"), "{page}");
        assert!(page.ends_with("\n\n01:02:03 node-1: node-1 leads\n"), "{page}");
    }
}

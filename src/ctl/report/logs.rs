//! Fetches the end of a log, from its process or from a file.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use proto::diagnosticspb::{DiagnosticsClient, LogMessage, SearchLogRequest};
use proto::rpc::CallContext;

use super::scrub;

/// How much of each log is kept.
const BYTES_MAX: usize = 16 << 20;
/// A process reads its whole log file.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The last [`BYTES_MAX`] of some lines.
#[derive(Default)]
struct Tail {
    /// The header of each line, and the rest, which is not scrubbed yet.
    lines: VecDeque<(String, String)>,
    bytes: usize,
    is_cut: bool,
}

impl Tail {
    fn push(&mut self, header: String, line: String) {
        self.bytes += header.len() + line.len() + 1;
        self.lines.push_back((header, line));
        while self.bytes > BYTES_MAX
            && let Some((header, line)) = self.lines.pop_front()
        {
            self.bytes -= header.len() + line.len() + 1;
            self.is_cut = true;
        }
    }

    async fn scrubbed(self) -> String {
        let scrub = move || {
            let mut text = String::from(if self.is_cut { "(earlier lines are left out)\n" } else { "" });
            self.lines.iter().for_each(|(header, line)| text.extend([header, &scrub::log_line(line), "\n"]));
            text
        };
        executor::blocking(executor::Class::Background, scrub).await
    }
}

/// Returns the lines that the process at the gRPC `address` has logged since `start_time`, in Unix milliseconds.
pub(super) async fn search(address: &str, channels: &net::ChannelConfig, start_time: i64) -> Result<String> {
    let client = DiagnosticsClient::new(net::Channel::new(address.to_owned(), channels.clone()));
    let cx = CallContext::with_deadline(executor::now() + SEARCH_TIMEOUT);
    let mut responses = client.search_log(cx, &SearchLogRequest { start_time, ..Default::default() }).await?;
    let mut tail = Tail::default();
    while let Some(response) = responses.next().await? {
        response.messages.into_iter().for_each(|found| tail.push(header(&found), found.message));
    }
    Ok(tail.scrubbed().await)
}

/// A search removes the time and the level from a line of text, but not from one of JSON.
fn header(found: &LogMessage) -> String {
    if found.message.starts_with('{') {
        return String::new();
    }
    let time = jiff::Timestamp::from_millisecond(found.time).unwrap_or_default();
    format!("{time:.3} {:>5} ", found.level().as_str_name().to_uppercase())
}

/// Returns the end of a log on this machine, which may also be a pipe.
pub(super) async fn read(path: &Path) -> Result<String> {
    let read = || -> std::io::Result<Tail> {
        let (mut file, mut tail) = (BufReader::new(File::open(path)?), Tail::default());
        if let Some(start) = file.get_ref().metadata()?.len().checked_sub(BYTES_MAX as u64) {
            file.seek(SeekFrom::Start(start))?;
            // The rest of a line may start within a key.
            file.skip_until(b'\n')?;
            tail.is_cut = true;
        }
        for line in file.split(b'\n') {
            tail.push(String::new(), String::from_utf8_lossy(&line?).into_owned());
        }
        Ok(tail)
    };
    Ok(read().with_context(|| format!("failed to read {}", path.display()))?.scrubbed().await)
}

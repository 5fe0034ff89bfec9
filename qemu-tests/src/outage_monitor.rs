//! Measures how long the API server did not answer while tests loaded it.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::kubectl::check_readyz;
use crate::machine::ApiEndpoint;

/// How often the API server is queried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Outages of at least this length are printed when they end. The printed time of day helps to find them in the
/// journals of the nodes.
const MIN_PRINTED_OUTAGE: Duration = Duration::from_secs(10);

/// Queries `/readyz` once a second until it is stopped.
pub struct OutageMonitor {
    stop: Sender<()>,
    thread: JoinHandle<Duration>,
}

impl OutageMonitor {
    /// Starts the queries.
    pub fn start(api: ApiEndpoint) -> Self {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let (mut answered, mut longest) = (Instant::now(), Duration::ZERO);
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if check_readyz(api.network_namespace.as_deref(), &api.url).is_ok() {
                    let silence = answered.elapsed();
                    if silence >= MIN_PRINTED_OUTAGE {
                        println!(
                            "       {}: the API server answered again after {:.0} s",
                            format_time_of_day(),
                            silence.as_secs_f64()
                        );
                    }
                    longest = longest.max(silence);
                    answered = Instant::now();
                }
            }
            longest.max(answered.elapsed())
        });
        Self { stop, thread }
    }

    /// Stops the queries and returns the longest time between two answers.
    pub fn stop(self) -> Duration {
        drop(self.stop);
        self.thread.join().unwrap_or(Duration::MAX)
    }
}

/// Formats the current time of day in UTC, as in the nodes' journals.
fn format_time_of_day() -> String {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

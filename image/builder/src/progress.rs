//! Prints a line for each finished step of a build, with its duration.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How often long work says that it goes on.
const REMINDER_INTERVAL: Duration = Duration::from_secs(120);

/// Announces work that may take many minutes, runs it, and reminds of it while it lasts.
pub fn announce_work<T>(activity: &str, work: impl FnOnce() -> T) -> T {
    eprintln!("[ .. ] {activity}");
    let (started, (running, ended)) = (Instant::now(), mpsc::channel::<()>());
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(REMINDER_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                eprintln!("       still {activity} ({} min)", started.elapsed().as_secs() / 60);
            }
        });
        let _running = running;
        work()
    })
}

/// The finished steps and their durations.
#[derive(Debug)]
pub struct Progress {
    step_started_at: Instant,
    steps: Vec<(String, f64)>,
}

impl Progress {
    /// Starts the clock for the first step.
    #[must_use]
    pub fn start() -> Self {
        Self { step_started_at: Instant::now(), steps: Vec::new() }
    }

    /// Prints that a step is finished. The next step starts now.
    pub fn finish_step(&mut self, step: &str) {
        let seconds = self.step_started_at.elapsed().as_secs_f64();
        eprintln!("[done] {step} ({seconds:.1} s)");
        self.steps.push((step.to_owned(), seconds));
        self.step_started_at = Instant::now();
    }

    /// The finished steps, with their durations in seconds.
    #[must_use]
    pub fn steps(&self) -> &[(String, f64)] {
        &self.steps
    }
}

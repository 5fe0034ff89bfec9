//! How long the holder of an upgrade lease keeps trying to begin its step.

use std::time::Duration;

use base::console_text::limit_text;

use crate::rollout::report::StepProgress;

/// How long a step may keep failing to begin or to end before it stops the rollout.
pub const RETRY_LIMIT: Duration = Duration::from_secs(120);

/// The attempts to begin the step of one lease. Times are those of the monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepAttempts {
    /// The lease's number.
    pub lease: u64,
    /// What the node reports until the step has begun.
    pub progress: StepProgress,
    failing_since: Duration,
    /// The most bytes of the file that the node has had. It never falls, so a file's length bounds the attempts.
    copied: u64,
}

impl StepAttempts {
    pub fn start(lease: u64, now: Duration) -> Self {
        StepAttempts { lease, progress: StepProgress::Working("preparing".to_owned()), failing_since: now, copied: 0 }
    }

    pub fn note_refusal(self, progress: StepProgress) -> Self {
        StepAttempts { progress, ..self }
    }

    /// Waiting for other machines does not count towards the limit.
    pub fn note_wait(self, reason: &str, now: Duration) -> Self {
        StepAttempts { progress: StepProgress::Working(limit_text(reason)), failing_since: now, ..self }
    }

    pub fn note_error(self, error: &str, now: Duration) -> Self {
        let conclude =
            if now < self.failing_since + RETRY_LIMIT { StepProgress::Working } else { StepProgress::Failed };
        StepAttempts { progress: conclude(limit_text(error)), ..self }
    }

    /// A slow link needs several connections for one file, so a transfer that got further than any before is no failure.
    pub fn note_interruption(self, error: &str, copied: u64, now: Duration) -> Self {
        if copied > self.copied {
            StepAttempts { copied, ..self }.note_wait(error, now)
        } else {
            self.note_error(error, now)
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::rollout::attempts::*;

    /// Returns whether the node still tries after transfers that ended at these seconds, with so many bytes.
    fn keeps_trying(transfers: &[(u64, u64)]) -> bool {
        let attempts = transfers.iter().fold(StepAttempts::start(1, Duration::ZERO), |attempts, &(seconds, copied)| {
            assert!(matches!(attempts.progress, StepProgress::Working(_)), "it gave up before {seconds} s");
            attempts.note_interruption("timed out", copied, Duration::from_secs(seconds))
        });
        matches!(attempts.progress, StepProgress::Working(_))
    }

    #[test]
    fn transfer_goes_on_for_as_long_as_it_gets_further() {
        assert!(keeps_trying(&[(600, 100), (1200, 200), (1230, 200), (1830, 300)]));
    }

    #[test]
    fn transfer_that_gets_no_further_fails_after_the_limit() {
        assert!(!keeps_trying(&[(600, 100), (719, 100), (720, 100)]));
        // One source has a damaged file, so the copy is deleted and begins again.
        assert!(!keeps_trying(&[(600, 100), (660, 10), (720, 20)]));
    }

    #[test]
    fn errors_count_from_the_last_wait() {
        let waited = StepAttempts::start(1, Duration::ZERO).note_wait("waiting", RETRY_LIMIT);
        let tried = waited.note_error("refused", RETRY_LIMIT);
        assert_eq!(tried.progress, StepProgress::Working("refused".to_owned()));
        assert_eq!(tried.note_error("refused", 2 * RETRY_LIMIT).progress, StepProgress::Failed("refused".to_owned()));
    }
}

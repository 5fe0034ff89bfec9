//! The error of operations on this machine and its cluster. It keeps its cause as a type until somebody prints it.

use std::error::Error;
use std::io::{self, ErrorKind};

use configuration::sources::cloud::MetadataError;
use nix::errno::Errno;

use crate::sys::process::ProcessError;
use crate::sys::wait::TimeoutError;

/// Why an operation failed. `Display` prints the whole message; code that decides uses [`HostError::root_cause`].
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Timeout(Box<TimeoutError<HostError>>),
    /// The error of another module, which has a `From` beside its type.
    #[error("{error}")]
    Classified { cause: ErrorCause, error: Box<dyn Error + Send + Sync> },
    /// A control plane rejected this machine, or none could be asked.
    #[error("{}", .0.to_line())]
    Enrolment(Box<base::console_text::ErrorReport>),
    /// No input or output failed, but some data or state is not as the operation needs it.
    #[error(transparent)]
    Unexpected(Box<dyn Error + Send + Sync>),
    #[error("a bug in kubeboot")]
    Panic,
    /// Each of several attempts failed.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<HostError>),
    /// An error with the operation and the object that it concerns.
    #[error("{operation}: {error}")]
    Context { operation: String, error: Box<HostError> },
    /// An error with the state that it leaves, or with its fix.
    #[error("{error}. {advice}")]
    Advice { error: Box<HostError>, advice: String },
}

/// The causes that a caller can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCause {
    DiskFull,
    DiskReadOnly,
    DiskFault,
    /// Nothing listens on the port, or the caller has no permission.
    Refused,
    TimedOut,
    /// Other maintenance of this machine has not ended.
    Busy,
    Other,
}

impl HostError {
    /// Wraps a parser's error, or a message that says what was expected and found.
    pub fn unexpected(problem: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        HostError::Unexpected(problem.into())
    }

    /// Names the operation and its object.
    #[must_use]
    pub fn context(self, operation: impl ToString) -> Self {
        HostError::Context { operation: operation.to_string(), error: Box::new(self) }
    }

    /// Adds a sentence about the state that is left, or about the fix.
    #[must_use]
    pub fn advise(self, advice: impl ToString) -> Self {
        HostError::Advice { error: Box::new(self), advice: advice.to_string() }
    }

    /// Returns the cause, however many operations wrap it. Of several attempts, the last one counts, also in a wait.
    pub fn root_cause(&self) -> ErrorCause {
        match self {
            HostError::Context { error, .. } | HostError::Advice { error, .. } => error.root_cause(),
            HostError::Several(errors) => errors.last().map_or(ErrorCause::Other, HostError::root_cause),
            HostError::Classified { cause, .. } => *cause,
            HostError::Io(error) | HostError::Process(ProcessError::Start(_, error)) => ErrorCause::of(error),
            HostError::Timeout(timeout) => match timeout.last_seen.root_cause() {
                ErrorCause::Other => ErrorCause::TimedOut,
                cause => cause,
            },
            HostError::Process(ProcessError::TimedOut(..) | ProcessError::OutputHeldOpen(..)) => ErrorCause::TimedOut,
            _ => ErrorCause::Other,
        }
    }
}

/// Lets tests compare results.
#[cfg(any(test, feature = "sample"))]
impl PartialEq for HostError {
    fn eq(&self, other: &Self) -> bool {
        self.root_cause() == other.root_cause() && self.to_string() == other.to_string()
    }
}

impl From<Errno> for HostError {
    fn from(errno: Errno) -> Self {
        HostError::Io(errno.into())
    }
}

impl From<TimeoutError<HostError>> for HostError {
    fn from(timeout: TimeoutError<HostError>) -> Self {
        HostError::Timeout(Box::new(timeout))
    }
}

impl From<TimeoutError> for HostError {
    fn from(TimeoutError { condition, waited, last_seen }: TimeoutError) -> Self {
        TimeoutError { condition, waited, last_seen: HostError::unexpected(last_seen) }.into()
    }
}

impl From<serde_json::Error> for HostError {
    fn from(error: serde_json::Error) -> Self {
        HostError::unexpected(error)
    }
}

impl ErrorCause {
    /// Returns the cause of an error of the operating system.
    pub fn of(error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ErrorCause::DiskFull,
            ErrorKind::ReadOnlyFilesystem => ErrorCause::DiskReadOnly,
            ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied => ErrorCause::Refused,
            ErrorKind::TimedOut => ErrorCause::TimedOut,
            _ if error.raw_os_error() == Some(Errno::EIO as i32) => ErrorCause::DiskFault,
            _ => ErrorCause::Other,
        }
    }

    /// Returns the fix, if it is the same whichever operation failed.
    pub fn suggest_fix(self) -> Option<&'static str> {
        match self {
            ErrorCause::DiskFull => Some("make room on /var: enlarge the disk and restart the machine, or delete pods"),
            ErrorCause::DiskReadOnly => {
                Some("restart the machine: /var became read-only, as it does after a fault of its disk")
            }
            ErrorCause::DiskFault => Some("replace the disk: it reports input/output errors"),
            ErrorCause::Busy => {
                Some("wait for its end, and run the command again. To see it, with the same --node: kubeboot status")
            }
            ErrorCause::Refused | ErrorCause::TimedOut | ErrorCause::Other => None,
        }
    }
}

/// [`HostError::context`] and [`HostError::advise`] for results.
pub trait Context<T> {
    fn context(self, operation: impl ToString) -> Result<T, HostError>;
    fn advise(self, advice: impl ToString) -> Result<T, HostError>;
}

impl<T, E: Into<HostError>> Context<T> for Result<T, E> {
    fn context(self, operation: impl ToString) -> Result<T, HostError> {
        self.map_err(|error| error.into().context(operation))
    }

    fn advise(self, advice: impl ToString) -> Result<T, HostError> {
        self.map_err(|error| error.into().advise(advice))
    }
}

impl From<MetadataError> for HostError {
    fn from(error: MetadataError) -> Self {
        match &error {
            MetadataError::NoResponse(_, cause) => {
                HostError::Classified { cause: ErrorCause::of(cause), error: error.into() }
            }
            MetadataError::Status(..) | MetadataError::Malformed(..) => HostError::unexpected(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::sys::error::*;
    use crate::sys::wait::wait_until;

    #[test]
    fn cause_survives_context_and_advice() {
        let error =
            std::fs::write("/dev/full", "x").context("write a").advise("It is unchanged").context("boot").unwrap_err();
        assert_eq!(error.to_string(), "boot: write a: No space left on device (os error 28). It is unchanged");
        assert_eq!(error.root_cause(), ErrorCause::DiskFull);
        assert_eq!(HostError::unexpected(error.to_string()).root_cause(), ErrorCause::Other, "a sentence is no cause");
    }

    #[test]
    fn disk_fault_keeps_its_fix_through_a_wait() {
        let read = || Err::<(), _>(Errno::EIO).context("read sda");
        let error = HostError::from(wait_until("the disk", Duration::ZERO, Duration::ZERO, read).unwrap_err());
        assert!(error.to_string().contains(" s for the disk; last seen: read sda: "), "{error}");
        assert_eq!(error.root_cause().suggest_fix(), Some("replace the disk: it reports input/output errors"));
        let absent = wait_until("the disk", Duration::ZERO, Duration::ZERO, || Err::<(), _>("none".to_owned()));
        assert_eq!(HostError::from(absent.unwrap_err()).root_cause(), ErrorCause::TimedOut);
    }

    #[test]
    fn only_disk_errors_have_a_general_fix() {
        let fixes = [Errno::EDQUOT, Errno::EROFS, Errno::EIO, Errno::EACCES]
            .map(|errno| HostError::from(errno).root_cause().suggest_fix()?.split(' ').next());
        assert_eq!(fixes, [Some("make"), Some("restart"), Some("replace"), None]);
    }
}

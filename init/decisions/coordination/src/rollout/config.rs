//! What an admin sets for a cluster's upgrades: the release, maintenance windows, and limits.

use std::collections::BTreeMap;

use base::certificates::{DAY, UnixSeconds};
use configuration::settings::{is_url, parse_seconds};
use model::upgrade::UpgradeOptions;
use model::upgrade::source::ReleaseSource;

/// Each key, and the values that it takes.
pub const CONFIG_KEYS: [(&str, &str); 11] = [
    ("channel", "the http(s) URL of a folder, without a password or a query"),
    ("release", "a version such as 1.37, or an http(s) or oci URL without a password or a query"),
    (OS_IMAGE_KEY, "os for the newest OS image, a version such as os-3, or a URL as for release"),
    ("windows", "days and times in UTC, such as: Mon-Fri 22:00-04:00, Sun 00:00-24:00"),
    ("max-unavailable", "1 to 500 workers"),
    ("finish-after", "a time such as 24h or 7d"),
    ("paused", "true or false"),
    ("hold", "a time of 5s to 1h"),
    ("timeout", "a time of 5s to 1h"),
    ("drain-timeout", "a time of 5s to 1h"),
    (BUDGET_TIMEOUT_KEY, "a time of 0s to 24h"),
];
pub const OS_IMAGE_KEY: &str = "os-image";
pub const BUDGET_TIMEOUT_KEY: &str = "budget-timeout";
/// In seconds.
pub const MAX_BUDGET_TIMEOUT: u32 = 24 * 60 * 60;
const DEFAULT_BUDGET_TIMEOUT: u32 = 30 * 60;
/// Begins the key of a hold, whose value is the reason. A release that knows no holds finds an unknown key there, and
/// so lets no node begin either.
pub const HOLD_PREFIX: &str = "held-by.";

/// Whether a ConfigMap's key can end in this name.
pub fn is_hold_name(name: &str) -> bool {
    (1..=253 - HOLD_PREFIX.len()).contains(&name.len())
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeConfig {
    pub channel: Option<String>,
    /// What the cluster upgrades to by itself.
    pub release: Option<ReleaseSource>,
    /// The OS image that the cluster upgrades to by itself, after `release`.
    pub os_image: Option<ReleaseSource>,
    /// When a machine may begin an unattended step. Without any window, it always may.
    pub windows: Vec<MaintenanceWindow>,
    pub max_unavailable: usize,
    /// The seconds after which a minor upgrade finishes by itself.
    pub finish_after: Option<u64>,
    pub is_paused: bool,
    /// The reason of each hold, by its name.
    pub holds: BTreeMap<String, String>,
    /// The seconds that each reboot waits for disruption budgets, unless the rollout has its own bound.
    pub budget_timeout: u32,
    /// The options of unattended upgrades.
    pub options: UpgradeOptions,
}

/// The value is left out, because a URL may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("the upgrade setting {0:?} is unknown: mistyped, or for a newer kubeboot. Expected {keys}", keys = CONFIG_KEYS.map(|(key, _)| key).join(", "))]
    UnknownKey(String),
    #[error("the upgrade setting {key} is invalid. Expected {expected}")]
    InvalidValue { key: &'static str, expected: &'static str },
}

impl ConfigError {
    pub(super) fn key(&self) -> &str {
        match self {
            Self::UnknownKey(key) => key,
            Self::InvalidValue { key, .. } => key,
        }
    }
}

impl UpgradeConfig {
    pub fn parse(data: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let mut config = UpgradeConfig {
            channel: None,
            release: None,
            os_image: None,
            windows: Vec::new(),
            max_unavailable: 1,
            finish_after: None,
            is_paused: false,
            holds: BTreeMap::new(),
            budget_timeout: DEFAULT_BUDGET_TIMEOUT,
            options: UpgradeOptions::DEFAULT,
        };
        for (name, value) in data {
            if let Some(holder) = name.strip_prefix(HOLD_PREFIX).filter(|holder| is_hold_name(holder)) {
                config.holds.insert(holder.to_owned(), value.clone());
                continue;
            }
            let known = CONFIG_KEYS.into_iter().find(|(key, _)| key == name);
            let (key, expected) = known.ok_or_else(|| ConfigError::UnknownKey(name.clone()))?;
            config.set_value(key, value.trim()).ok_or(ConfigError::InvalidValue { key, expected })?;
        }
        Ok(config)
    }

    fn set_value(&mut self, key: &str, value: &str) -> Option<()> {
        // Every node can read these values.
        let is_public = !value.replace("@sha256:", "").contains(['@', '?']);
        let limit = || parse_seconds(value).filter(|seconds| (5..=3600).contains(seconds)).map(|it| it as u32);
        match key {
            "channel" if is_public && is_url(value) => self.channel = Some(value.trim_end_matches('/').to_owned()),
            "release" if is_public => self.release = Some(ReleaseSource::parse_remote(value)?),
            OS_IMAGE_KEY if is_public && !value.starts_with(|it: char| it.is_ascii_digit()) => {
                self.os_image = Some(ReleaseSource::parse_remote(value)?);
            }
            "windows" => self.windows = value.split(',').map(MaintenanceWindow::parse).collect::<Option<_>>()?,
            "max-unavailable" => self.max_unavailable = value.parse().ok().filter(|count| (1..=500).contains(count))?,
            "finish-after" => self.finish_after = Some(parse_seconds(value)?),
            "paused" => self.is_paused = value.parse().ok()?,
            "hold" => self.options.hold = limit()?,
            "timeout" => self.options = self.options.with_timeout(Some(limit()?)),
            "drain-timeout" => self.options.drain_timeout = Some(limit()?),
            BUDGET_TIMEOUT_KEY => {
                self.budget_timeout =
                    u32::try_from(parse_seconds(value)?).ok().filter(|it| *it <= MAX_BUDGET_TIMEOUT)?;
            }
            _ => return None,
        }
        Some(())
    }

    /// Lists the keys that the cluster follows, in their order, each with its source.
    pub fn list_followed(&self) -> impl Iterator<Item = (&'static str, &ReleaseSource)> {
        let keys = [("release", &self.release), (OS_IMAGE_KEY, &self.os_image)];
        keys.into_iter().filter_map(|(key, source)| Some((key, source.as_ref()?)))
    }

    /// Says so if the cluster upgrades its release by itself but not its OS image, or the other way round.
    pub fn describe_unfollowed(&self) -> Option<&'static str> {
        let is_os_image = |source: &ReleaseSource| matches!(source, ReleaseSource::Version(it) if it.starts_with("os"));
        match (&self.release, &self.os_image) {
            (None, None) => None,
            (release, _) if release.as_ref().is_none_or(is_os_image) => Some(
                "Only OS images are followed, so Kubernetes gets no fixes by itself. The setting release can follow \
                 its minor version, beside os-image.",
            ),
            (Some(ReleaseSource::Version(_)), None) => Some(
                "Only releases are followed, so the kernel gets no fixes by itself. To follow OS images too, which \
                 reboots the nodes: kubeboot upgrade configure os-image=os",
            ),
            (_, None) => Some("Only one file is followed. The settings release and os-image can follow both kinds."),
            _ => None,
        }
    }

    /// A pause without a rollout, such as the one after a restore, shows nowhere else.
    pub fn describe_pause(&self) -> Option<&'static str> {
        (self.is_paused && self.list_followed().next().is_some())
            .then_some("No newer version is taken while upgrades are paused. To go on: kubeboot upgrade resume")
    }

    pub fn is_window_open(&self, now: UnixSeconds) -> bool {
        self.windows.is_empty() || self.windows.iter().any(|window| window.contains(now))
    }
}

/// A time of some days of the week. A window that passes midnight belongs to the day on which it opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MaintenanceWindow {
    /// Indices of [`WEEKDAYS`].
    first_day: u64,
    last_day: u64,
    /// Seconds since midnight.
    start: u64,
    end: u64,
}

/// The days from 1 January 1970 on.
const WEEKDAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];

impl MaintenanceWindow {
    fn parse(text: &str) -> Option<Self> {
        let (days, times) = text.trim().split_once(' ').unwrap_or(("Mon-Sun", text));
        let ((first, last), (start, end)) =
            (days.split_once('-').unwrap_or((days, days)), times.trim().split_once('-')?);
        let parse_day = |name: &str| (0..).zip(WEEKDAYS).find(|(_, day)| day.eq_ignore_ascii_case(name)).map(|it| it.0);
        let parse_time = |text: &str| {
            let (hours, minutes) = text.split_once(':')?;
            let (hours, minutes) = (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok()?);
            Some(u64::from(hours) * 3600 + u64::from(minutes) * 60).filter(|time| minutes < 60 && *time <= DAY)
        };
        let (start, end) = (parse_time(start)?, parse_time(end)?);
        let window = MaintenanceWindow { first_day: parse_day(first)?, last_day: parse_day(last)?, start, end };
        (start != end && start < DAY).then_some(window)
    }

    fn contains(self, now: UnixSeconds) -> bool {
        let since_first_opening = (now % (7 * DAY) + 7 * DAY - self.first_day * DAY - self.start) % (7 * DAY);
        let length = if self.end > self.start { self.end - self.start } else { self.end + DAY - self.start };
        since_first_opening / DAY <= (self.last_day + 7 - self.first_day) % 7 && since_first_opening % DAY < length
    }
}

#[cfg(test)]
mod tests {
    use base::release::timestamp::Timestamp;

    use crate::rollout::config::*;

    fn parse(key: &str, value: &str) -> Result<UpgradeConfig, ConfigError> {
        UpgradeConfig::parse(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn window_belongs_to_the_day_on_which_it_opens() {
        let config = parse("windows", "Mon-Fri 22:00-04:00, sun 00:00-24:00").unwrap();
        // 21 December 2026 is a Monday.
        let is_open = |time| config.is_window_open(format!("2026-12-{time}:00Z").parse::<Timestamp>().unwrap().unix());
        assert_eq!(["21T22:00", "26T03:59", "27T00:00", "27T23:59"].map(is_open), [true; 4]);
        assert_eq!(["21T03:00", "21T21:59", "26T04:00", "26T22:00"].map(is_open), [false; 4]);
    }

    #[test]
    fn mistakes_and_secrets_are_refused() {
        for (key, value) in [
            ("window", "Sat 02:00-04:00"),
            ("windows", ""),
            ("windows", "Sat 02:00-25:00"),
            ("max-unavailable", "0"),
            ("budget-timeout", "25h"),
            ("held-by.", "no name"),
            ("held-by.a b", "no key of a ConfigMap"),
            ("release", "latest"),
            ("os-image", "1.37"),
            ("os-image", "https://example.org/a?token=secret"),
            ("release", "https://example.org/a?token=secret"),
            ("channel", "https://ann:secret@example.org"),
        ] {
            assert!(!parse(key, value).unwrap_err().to_string().contains("secret"));
        }
    }

    #[test]
    fn kind_that_is_not_followed_is_named() {
        let describe = |keys: &[(&str, &str)]| {
            let data = keys.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            UpgradeConfig::parse(&data).unwrap().describe_unfollowed().map(|text| &text[..12])
        };
        assert_eq!([describe(&[]), describe(&[("release", "1.37"), ("os-image", "os")])], [None; 2]);
        assert_eq!(describe(&[("release", "1.37")]), Some("Only release"));
        assert_eq!(describe(&[("release", "https://example.org/a")]), Some("Only one fil"));
        for keys in [&[("release", "os")][..], &[("os-image", "os")], &[("release", "os-3"), ("os-image", "os")]] {
            assert_eq!(describe(keys), Some("Only OS imag"));
        }
    }

    #[test]
    fn every_key_is_documented() {
        for (key, _) in CONFIG_KEYS {
            assert!(include_str!("../../../../../docs/cluster-upgrade.md").contains(&format!("`{key}`")), "{key}");
        }
    }
}

//! Finds the mirrors of Debian's packages in this machine's own apt configuration. The repository names no mirror.

use std::process::Command;

use anyhow::Result;

use crate::command;

/// The Debian mirrors in this machine's apt configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DebianMirrors {
    /// The URL of the package archive.
    pub archive_url: String,
    /// The URL of the security archive, if the configuration has one.
    pub security_url: Option<String>,
}

/// Reads apt's configuration. Returns `None` on a machine that gets no packages from Debian, such as Ubuntu.
/// debootstrap and mkosi then use their own defaults.
///
/// # Errors
/// apt-get does not run.
pub fn read_host_mirrors() -> Result<Option<DebianMirrors>> {
    let mut list = Command::new("apt-get");
    list.args(["indextargets", "--format", "$(ORIGIN)|$(LABEL)|$(REPO_URI)", "Created-By: Packages"]);
    Ok(parse_index_targets(&command::capture_output(&mut list, "read apt's mirrors")?))
}

/// Returns the first mirror of each kind in the output of `apt-get indextargets`.
fn parse_index_targets(listing: &str) -> Option<DebianMirrors> {
    let find_url = |archive: &str| {
        listing.lines().find_map(|line| match line.split('|').collect::<Vec<_>>().as_slice() {
            ["Debian", label, url] if *label == archive => Some(url.trim_end_matches('/').to_owned()),
            _ => None,
        })
    };
    Some(DebianMirrors { archive_url: find_url("Debian")?, security_url: find_url("Debian-Security") })
}

impl DebianMirrors {
    /// Returns a deb822 list of `suite` for mkosi's sandbox, with security updates if there is a mirror for them.
    #[must_use]
    pub fn to_deb822(&self, suite: &str, components: &str) -> String {
        let stanza = |url: &str, suites: &str| {
            format!(
                "Types: deb\nURIs: {url}\nSuites: {suites}\nComponents: {components}\n\
                 Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg\n"
            )
        };
        let main = stanza(&self.archive_url, &format!("{suite} {suite}-updates"));
        match &self.security_url {
            Some(security) => format!("{main}\n{}", stanza(security, &format!("{suite}-security"))),
            None => main,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX_TARGETS: &str = "Debian|Debian|http://a.example/debian/\nDebian|Debian|http://b.example/debian/\n\
                           Debian|Debian-Security|http://a.example/security/\nOther|Debian|http://c.example/\n";

    #[test]
    fn first_mirror_of_each_kind_is_used() {
        let mirrors = parse_index_targets(INDEX_TARGETS).unwrap();
        assert_eq!(mirrors.archive_url, "http://a.example/debian");
        assert_eq!(mirrors.security_url.as_deref(), Some("http://a.example/security"));
    }

    #[test]
    fn other_distributions_have_no_debian_mirror() {
        assert_eq!(parse_index_targets("Ubuntu|Ubuntu|http://u.example/ubuntu/\n"), None);
    }

    #[test]
    fn sources_include_updates_and_security() {
        insta::assert_snapshot!(parse_index_targets(INDEX_TARGETS).unwrap().to_deb822("trixie", "main non-free-firmware"), @r"
        Types: deb
        URIs: http://a.example/debian
        Suites: trixie trixie-updates
        Components: main non-free-firmware
        Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg

        Types: deb
        URIs: http://a.example/security
        Suites: trixie-security
        Components: main non-free-firmware
        Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg
        ");
    }
}

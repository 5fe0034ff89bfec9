//! Reads a list page by page ("Retrieving large results sets in chunks" in Kubernetes' API concepts), so that neither
//! an answer nor the memory grows with the cluster.

use std::ops::ControlFlow;

use serde_json::Value;

use crate::sys::error::HostError;

/// Pages of this many objects stay below the limit of a response, even if each has all the annotations that it may.
pub const PAGE_LENGTH: usize = 100;
/// Enough for the 150,000 pods that Kubernetes supports, several times over.
const MAX_PAGES: usize = 5000;

/// Calls `visit` for each item of the list at `path`, until it breaks. `get` sends one request.
pub fn visit_items<E: Into<HostError>>(
    get: impl Fn(&str) -> Result<Value, E>,
    path: &str,
    mut visit: impl FnMut(&Value) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, HostError> {
    let (separator, mut token) = (if path.contains('?') { '&' } else { '?' }, String::new());
    for _ in 0..MAX_PAGES {
        let page = get(&format!("{path}{separator}limit={PAGE_LENGTH}&continue={token}")).map_err(Into::into)?;
        let flow = page["items"].as_array().into_iter().flatten().try_for_each(&mut visit);
        page["metadata"]["continue"].as_str().unwrap_or_default().clone_into(&mut token);
        if flow.is_break() || token.is_empty() {
            return Ok(flow);
        }
    }
    Err(HostError::unexpected(format!("{path} has more than {MAX_PAGES} pages")))
}

/// Returns what `select` makes of the items of the list at `path`.
pub fn collect_items<T, E: Into<HostError>>(
    get: impl Fn(&str) -> Result<Value, E>,
    path: &str,
    mut select: impl FnMut(&Value) -> Option<T>,
) -> Result<Vec<T>, HostError> {
    let mut selected = Vec::new();
    let _ = visit_items(get, path, |item| {
        selected.extend(select(item));
        ControlFlow::Continue(())
    })?;
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::api_client::paging::*;

    #[test]
    fn pages_are_followed_to_the_last_one_but_not_for_ever() {
        let get = |path: &str| match path.strip_prefix("/pods?a=b&limit=100&continue=") {
            Some("") => Ok(json!({"items": [1, 2], "metadata": {"continue": "next"}})),
            Some("next") => Ok(json!({"items": [3]})),
            _ => Ok::<_, HostError>(json!({"metadata": {"continue": "again"}})),
        };
        assert_eq!(collect_items(get, "/pods?a=b", Value::as_u64), Ok(vec![1, 2, 3]));
        assert!(collect_items(get, "/nodes", Value::as_u64).is_err());
    }
}

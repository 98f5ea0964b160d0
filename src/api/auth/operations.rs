//! Reads from the OpenAPI document which role each route needs, and whether the route takes a body.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use axum::extract::{MatchedPath, Request};
use axum::http::Method;

use crate::console;
use crate::routes::openapi;
use flockwork_model::roster::Role;

/// Returns the role that a request needs. `None` if everyone may send it.
pub(super) fn needed_role(request: &Request) -> Option<Role> {
    if console::is_file(request.uri().path()) {
        return None;
    }
    // A request without a handler only gets an error.
    operation_of(request).map_or(Some(Role::Read), |operation| operation.role)
}

/// Returns whether the documentation of the route says that it takes no body.
pub(crate) fn refuses_body(request: &Request) -> bool {
    operation_of(request).is_some_and(|operation| !operation.has_body)
}

/// One method of a route, as the OpenAPI document describes it.
struct Operation {
    method: Method,
    /// `None` if everyone may use it. An operation that names no role needs the highest one.
    role: Option<Role>,
    has_body: bool,
}

fn operation_of(request: &Request) -> Option<&'static Operation> {
    let route = documented_operations().get(request.extensions().get::<MatchedPath>()?.as_str())?;
    let method = if request.method() == Method::HEAD { &Method::GET } else { request.method() };
    route.iter().find(|operation| operation.method == method)
}

/// Reads the operations of each route from the OpenAPI document.
fn documented_operations() -> &'static BTreeMap<String, Vec<Operation>> {
    static OPERATIONS: OnceLock<BTreeMap<String, Vec<Operation>>> = OnceLock::new();
    OPERATIONS.get_or_init(|| {
        let operations_of = |(path, item): (&String, &utoipa::openapi::PathItem)| {
            let methods = [(Method::GET, &item.get), (Method::POST, &item.post), (Method::DELETE, &item.delete)];
            let documented = methods.into_iter().filter_map(|(method, operation)| {
                let operation = operation.as_ref()?;
                let security = serde_json::to_value(&operation.security).unwrap_or_default();
                let role = role_in(&security).unwrap_or(Some(Role::Admin));
                Some(Operation { method, role, has_body: operation.request_body.is_some() })
            });
            (path.clone(), documented.collect())
        };
        openapi().paths.paths.iter().map(operations_of).collect()
    })
}

/// Reads the attribute `security` of an operation: `[{}]` for everyone, or `[{"token": ["submit"]}]`. The outer `None`
/// means that it is missing or invalid.
fn role_in(security: &serde_json::Value) -> Option<Option<Role>> {
    let [requirement] = security.as_array()?.as_slice() else { return None };
    if requirement.as_object()?.is_empty() {
        return Some(None);
    }
    let [role] = requirement.get("token")?.as_array()?.as_slice() else { return None };
    role.as_str()?.parse().ok().map(Some)
}

#[cfg(test)]
mod tests {
    use super::{Role, openapi, role_in};

    #[test]
    fn every_route_names_the_role_that_it_needs() {
        let document = serde_json::to_value(openapi()).unwrap();
        let mut open = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                match role_in(&operation["security"]) {
                    Some(Some(_)) => {}
                    Some(None) => open.push(path.as_str()),
                    None => panic!("{method} {path} needs `security((\"token\" = [\"ROLE\"]))` in `utoipa::path`"),
                }
            }
        }
        assert_eq!(open, ["/livez", "/openapi.json", "/readyz"], "all other routes need a role");
        assert_eq!(role_in(&serde_json::json!([{"token": ["submit"]}])), Some(Some(Role::Submit)));
        assert_eq!(role_in(&serde_json::json!([{"token": []}])), None);
    }
}

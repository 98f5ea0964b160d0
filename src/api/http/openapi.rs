//! Adds to the generated OpenAPI document what all operations have in common.
//!
//! Each handler documents its own parameters, its answers, and the role that it needs. This file adds:
//!
//! - the way in which clients send their token
//! - the errors that any request can cause
//! - the list of results that a request for many jobs can have instead of one error
//! - a description for each answer that has none
//! - the header with which a request waits for slow replicas

use std::collections::BTreeMap;

use crate::jobs::leases;
use flockwork_model::timeouts::WAIT_HEADER;
use flockwork_views::SEEN_HEADER;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{ContentBuilder, OpenApi, Ref, RefOr, Required, Response, ResponseBuilder, Schema};

use super::patience;
use crate::jobs::monotonic_reads;

/// Status, name of the answer in the document, and description.
type CommonError = (&'static str, &'static str, &'static str);

const ERRORS_OF_ALL: [CommonError; 5] = [
    ("400", "Malformed", "The request cannot be read."),
    ("403", "Forbidden", "The role of the token is too low, or the node does not allow this `Host` or `Origin`."),
    ("421", "Misdirected", "A browser has used another host name than that of the console."),
    ("422", "Invalid", "A field or parameter has an invalid value or an unknown name."),
    ("500", "Internal", "The node has an internal error."),
];

/// Health checks are answered for every user, also by a busy node.
const ERRORS_UNLESS_HEALTH: [CommonError; 3] = [
    ("401", "Unauthorized", "The token is missing, unknown, revoked, or has ended."),
    ("429", "SlowDown", "The node is too busy. Try again after the seconds in `Retry-After`, or ask another node."),
    ("503", "Unavailable", "The node cannot answer now. Ask another node, or try again later."),
];

/// The parameters that name a job or a node.
const ID_PARAMETERS: [&str; 3] = ["id", "array", "node"];

const ERRORS_OF_CHANGES: [CommonError; 1] = [("507", "Full", "A disk or a quota is full.")];

const ERRORS_WITH_ID: [CommonError; 2] =
    [("404", "NotFound", "No job or node has this `id`."), ("409", "Conflict", "Several jobs or nodes match `id`.")];

const ERRORS_WITH_BODY: [CommonError; 3] = [
    ("408", "Timeout", "The body did not arrive in time."),
    ("413", "TooLarge", "The body is too large."),
    ("415", "UnsupportedMediaType", "The body is not JSON, or `Content-Type` is missing or wrong."),
];

/// Adds common errors and missing descriptions to `document`.
pub(crate) fn complete(document: &mut OpenApi) {
    let components = document.components.get_or_insert_default();
    let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(
        "A token of `flockwork token create`. Each operation names the role that it needs: `read`, `submit` or `admin`. \
         Each role includes those before it. Basic authentication works too, with the token as the password. The OS user \
         who started the node needs no token on its machine.",
    ));
    components.security_schemes.insert("token".to_owned(), SecurityScheme::Http(scheme.build()).into());
    let all = [ERRORS_OF_ALL.as_slice(), &ERRORS_UNLESS_HEALTH, &ERRORS_WITH_ID, &ERRORS_WITH_BODY, &ERRORS_OF_CHANGES]
        .concat();
    for (_, name, description) in all {
        components.responses.insert(name.to_owned(), response(description, Ref::from_schema_name("ErrorBody").into()));
    }
    let paths = document.paths.paths.values_mut();
    for (operation, is_change) in
        paths.flat_map(|item| [(&mut item.get, false), (&mut item.post, true), (&mut item.delete, true)])
    {
        let Some(operation) = operation else { continue };
        add_errors(operation, is_change);
        for (name, operations, description) in [
            (WAIT_HEADER, &patience::OPERATIONS[..], patience::DESCRIPTION),
            (flockwork_views::LEASE_HEADER, &leases::OPERATIONS[..], leases::DESCRIPTION),
            (SEEN_HEADER, &monotonic_reads::OPERATIONS[..], monotonic_reads::DESCRIPTION),
        ] {
            if operation.operation_id.as_deref().is_some_and(|id| operations.contains(&id)) {
                let header = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Header);
                let header = header.required(Required::False).description(Some(description));
                operation.parameters.get_or_insert_default().push(RefOr::T(header.build()));
            }
        }
        for parameter in operation.parameters.iter_mut().flatten() {
            // The generator marks an optional header as nullable. But a header is either a text or absent.
            if let RefOr::T(parameter) = parameter
                && parameter.parameter_in == ParameterIn::Header
            {
                parameter.schema = Some(ObjectBuilder::new().schema_type(Type::String).into());
            }
        }
        for response in operation.responses.responses.values_mut() {
            if let RefOr::T(response) = response
                && response.description.is_empty()
            {
                response.description = description_of_body(response, &components.schemas).unwrap_or_default();
            }
        }
    }
}

fn response(description: &str, body: RefOr<Schema>) -> RefOr<Response> {
    let content = ContentBuilder::new().schema(Some(body)).build();
    ResponseBuilder::new().description(description).content("application/json", content).build().into()
}

/// Returns the schema of the results of a request for many jobs. If all jobs have one error, these come with its status.
fn list_of_results(operation: &Operation) -> Option<RefOr<Schema>> {
    let RefOr::T(mixed) = operation.responses.responses.get("207")? else { return None };
    let RefOr::T(content) = mixed.content.values().next()? else { return None };
    content.schema.clone()
}

fn add_errors(operation: &mut Operation, is_change: bool) {
    let results = list_of_results(operation);
    let is_health = operation.tags.iter().flatten().any(|tag| tag == "health");
    let unless_health = ERRORS_UNLESS_HEALTH.iter().filter(|_| !is_health);
    let has_id = operation
        .parameters
        .iter()
        .flatten()
        .any(|parameter| matches!(parameter, RefOr::T(named) if ID_PARAMETERS.contains(&&*named.name)));
    let with_id = ERRORS_WITH_ID.iter().filter(|_| has_id || results.is_some());
    let of_changes = ERRORS_OF_CHANGES.iter().filter(|_| is_change);
    let with_body = ERRORS_WITH_BODY.iter().filter(|_| operation.request_body.is_some());
    for (status, name, common) in
        ERRORS_OF_ALL.iter().chain(unless_health).chain(with_id).chain(with_body).chain(of_changes)
    {
        let responses = &mut operation.responses.responses;
        let error = responses.entry((*status).to_owned()).or_insert_with(|| Ref::from_response_name(*name).into());
        if let Some(results) = &results {
            let description = if let RefOr::T(own) = &*error { own.description.as_str() } else { common };
            let either = OneOfBuilder::new().item(Ref::from_schema_name("ErrorBody")).item(results.clone());
            *error = response(description, Schema::OneOf(either.build()).into());
        }
    }
}

/// Returns the description of the schema that the answer refers to.
fn description_of_body(response: &Response, schemas: &BTreeMap<String, RefOr<Schema>>) -> Option<String> {
    let RefOr::T(content) = response.content.values().next()? else { return None };
    let Some(RefOr::Ref(reference)) = &content.schema else { return None };
    let schema = serde_json::to_value(schemas.get(reference.ref_location.rsplit('/').next()?)?).ok()?;
    schema["description"].as_str().map(str::to_owned)
}

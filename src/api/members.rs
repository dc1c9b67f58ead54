//! Shows and changes the members, the tokens and the CA.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::answer::error;
use super::request::{PathParams, QueryParams, TimeoutQuery, read};
use litefs_py_base::config::{DurationText, parse_duration};
use litefs_py_base::engine::Engine;
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};

type Shared = State<Arc<dyn Engine>>;

/// How long a token is valid by default: a day.
const TTL_SECONDS_DEFAULT: u64 = 24 * 3600;

/// `GET /members`: as the node that is asked sees them.
pub(super) async fn list(State(engine): Shared) -> Response {
    Json(engine.status().members).into_response()
}

#[derive(Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AddBody {
    name: String,
    address: String,
    #[serde(default)]
    learner: bool,
}

/// `POST /members` with `{"name": "n4", "address": "10.0.0.4:4321"}`: adds a node that has a certificate.
pub(super) async fn add(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    match read::<AddBody>(&query, body).await {
        Ok((_, AddBody { name, address, learner })) => {
            ask(engine, &query, MemberRequest::Add { name, address, learner }).await
        }
        Err((code, why)) => error(code, &why),
    }
}

/// `DELETE /members/n4`.
pub(super) async fn remove(
    engine: Shared,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::Remove { name }).await
}

/// `POST /members/n4/promote`: makes a learner a voter.
pub(super) async fn promote(
    engine: Shared,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::Promote { name }).await
}

/// `POST /members/n4/demote`: makes a voter a learner.
pub(super) async fn demote(
    engine: Shared,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::Demote { name }).await
}

#[derive(Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AddressBody {
    address: String,
}

/// `POST /members/n4/address` with `{"address": "10.0.0.5:4321"}`: changes a member's address.
pub(super) async fn set_address(
    engine: Shared,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    match read::<AddressBody>(&query, body).await {
        Ok((_, AddressBody { address })) => {
            ask(engine, &query, MemberRequest::SetAddress { name, address }).await
        }
        Err((code, why)) => error(code, &why),
    }
}

#[derive(Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WitnessBody {
    address: String,
    /// The token that `litefs-py witness` prints.
    token: String,
}

/// `POST /witness` with `{"address": "10.0.0.9:4322", "token": "lfsw1…"}`.
pub(super) async fn add_witness(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    match read::<WitnessBody>(&query, body).await {
        Ok((_, WitnessBody { address, token })) => {
            ask(engine, &query, MemberRequest::AddWitness { address, token }).await
        }
        Err((code, why)) => error(code, &why),
    }
}

/// `DELETE /witness`.
pub(super) async fn remove_witness(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::RemoveWitness).await
}

/// `GET /tokens`: lists the tokens without their secrets.
pub(super) async fn tokens(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::ListTokens).await
}

#[derive(Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TokenBody {
    #[serde(default)]
    learner: bool,
    /// How long the token is valid, such as `2h`.
    #[schemars(with = "Option<DurationText>")]
    ttl: Option<String>,
}

/// `POST /tokens` with `{"ttl": "2h", "learner": false}` or nothing.
pub(super) async fn create_token(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    let body = match read::<TokenBody>(&query, body).await {
        Ok((_, body)) => body,
        Err((code, why)) => return error(code, &why),
    };
    let ttl_seconds = match body.ttl.as_deref().map(parse_duration) {
        None => TTL_SECONDS_DEFAULT,
        Some(Ok(ttl)) => ttl.as_secs(),
        Some(Err(why)) => return error(StatusCode::BAD_REQUEST, &format!("ttl: {why}")),
    };
    ask(engine, &query, MemberRequest::CreateToken { learner: body.learner, ttl_seconds }).await
}

/// `DELETE /tokens/0123456789abcdef`.
pub(super) async fn revoke_token(
    engine: Shared,
    PathParams(id): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::RevokeToken { id }).await
}

/// `POST /ca/rotate`: replaces the CA while the cluster runs.
pub(super) async fn rotate_ca(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::RotateCa).await
}

/// `GET /ca`: the progress of a rotation, and the members that it waits for.
pub(super) async fn ca(engine: Shared, QueryParams(query): QueryParams<TimeoutQuery>) -> Response {
    ask(engine, &query, MemberRequest::CaStatus).await
}

/// `POST /files/upgrade`: takes the next step towards format 2 of the tree. It is repeated until it answers `done`.
pub(super) async fn upgrade_files(
    engine: Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    ask(engine, &query, MemberRequest::UpgradeFiles).await
}

/// Answers 200 if done, 202 if in progress, 404 for an unknown name, 409 on a conflict, 412 if the change is unsafe,
/// and 503 if it is not possible now.
async fn ask(State(engine): Shared, query: &TimeoutQuery, wish: MemberRequest) -> Response {
    let timeout = match query.read() {
        Ok(timeout) => timeout,
        Err((code, why)) => return error(code, &why),
    };
    match engine.administer(wish, timeout).await {
        Ok(accepted @ Told::Accepted { .. }) => {
            (StatusCode::ACCEPTED, Json(accepted)).into_response()
        }
        Ok(told) => Json(told).into_response(),
        Err(why) => {
            let code = match why {
                MemberRefusal::Unknown(_) => StatusCode::NOT_FOUND,
                MemberRefusal::Conflict(_) => StatusCode::CONFLICT,
                MemberRefusal::Refused(_) => StatusCode::PRECONDITION_FAILED,
                MemberRefusal::NoLeader(_) | MemberRefusal::Unavailable(_) => {
                    StatusCode::SERVICE_UNAVAILABLE
                }
            };
            error(code, &why.to_string())
        }
    }
}

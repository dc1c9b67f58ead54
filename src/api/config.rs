//! Shows and changes the configuration of the running node.

use axum::Json;
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::{Context, Outcome, Rejection};
use crate::request::{USUAL_MEANING, requests};
use litefs_py_config::{ChangeError, ConfigView};

requests! {
    /// The running configuration, and where its values come from
    GetConfig = config: GET "/config", Read {} => ConfigView [200: USUAL_MEANING];

    /// Change settings while the node runs; either all changes apply or none
    ChangeConfig = change_config: PATCH "/config", Operator {
        /// Change backup.*, webhooks, notify and heartbeat on all nodes, also on those that are down or join later.
        everywhere: bool,
        body: Json<ConfigPatch>,
    } => ConfigView [
        200: "The new configuration.",
        412: "A setting needs a restart, or an upgrade is unfinished; nothing was changed.",
        422: "A key is unknown, or a value is wrong; nothing was changed.",
        503: "A change on all nodes has found no quorum.",
    ];
}

/// A JSON merge patch of the configuration. The value null undoes an earlier change.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(inline, extend("type" = "object"), example = json!({"log": {"level": "debug"}}))]
pub struct ConfigPatch(pub Value);

async fn config(_: GetConfig, context: Context) -> Outcome<ConfigView> {
    let mut view = context.node.engine.config();
    if !context.is_operator {
        view.hide_tokens();
    }
    Ok(view)
}

async fn change_config(
    request: ChangeConfig,
    Context { node, .. }: Context,
) -> Outcome<ConfigView> {
    let Json(ConfigPatch(patch)) = request.body;
    let changed = if request.everywhere {
        node.engine.change_config_everywhere(patch)
    } else {
        node.engine.change_config(patch)
    };
    changed.await.map_err(|why| match why {
        ChangeError::Invalid(_) => Rejection::new(StatusCode::UNPROCESSABLE_ENTITY, why),
        ChangeError::NeedsRestart(_) | ChangeError::UpgradeUnfinished(_) => Rejection::refused(why),
        ChangeError::NoQuorum(_) => Rejection::unavailable(why),
        ChangeError::Failed(_) => Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, why),
    })
}

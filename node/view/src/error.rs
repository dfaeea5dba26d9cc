//! Errors as JSON: `{"error": {"code": ..., "message": ..., ...}}`.

use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::{Value, json};

/// Returns the JSON of an error. The fields of `details` appear beside `code` and `message`.
pub fn error_json_from_parts(code: ErrorCode, message: &str, details: &Value) -> Value {
    let mut error = json!({ "code": code.as_str(), "message": message });
    if let (Some(error), Some(details)) = (error.as_object_mut(), details.as_object()) {
        error.extend(details.clone());
    }
    json!({ "error": error })
}

/// Returns the optional fields of a node's error.
pub fn error_details_json(body: &ErrorBody) -> Value {
    let mut details = json!({});
    if let Some(limit) = &body.limit {
        details["limit"] = json!(limit);
    }
    if !body.stored_on.is_empty() {
        details["stored_on"] = json!(body.stored_on);
    }
    if let Some(cause) = &body.cause {
        details["cause"] = json!(cause);
    }
    if let Some(problem) = &body.problem {
        details["problem"] = json!(problem);
    }
    if let Some(advice) = &body.advice {
        details["advice"] = json!(advice);
    }
    if body.definite {
        details["definite"] = json!(true);
    }
    details
}

/// Returns the JSON of a node's error, with its texts shortened.
pub fn error_json(mut body: ErrorBody) -> Value {
    body.shorten();
    error_json_from_parts(body.code, &body.message, &error_details_json(&body))
}

//! Requests with one input, or with many in `batch_input`.

use http::StatusCode;
use serde_json::{Value, json};

use super::reply::Reply;
use crate::call::Call;
use crate::error::Result;
use crate::fields::{Fields, must_be};

const MAX_BATCH_LEN: usize = 10_000;

/// How an operation reports an input that fails in a batch. Each follows its counterpart in Vault.
pub(super) struct Failure {
    /// The status of the response, unless `partial_failure_response_code` applies.
    pub(super) status: StatusCode,
    /// A field that the result has besides `error`.
    pub(super) field: Option<(&'static str, Value)>,
}

/// The inputs of a request.
pub(super) struct Batch<'a> {
    request: Fields<'a>,
    /// `None` if the request has no `batch_input`, and is itself the only input.
    inputs: Option<Vec<Fields<'a>>>,
}

impl<'a> Batch<'a> {
    /// Parses a request. As in Vault, the parameters of an input are ignored beside `batch_input`.
    pub(super) fn parse(request: Fields<'a>) -> Result<Self> {
        if request.value("batch_input").is_none() {
            return Ok(Self { request, inputs: None });
        }
        // The client would believe that its ciphertexts are bound to this data.
        if request.value("associated_data").is_some() {
            return Err(must_be("associated_data", "in each entry of batch_input, not beside it"));
        }
        let inputs = request.list("batch_input")?;
        if !(1..=MAX_BATCH_LEN).contains(&inputs.len()) {
            return Err(must_be(
                "batch_input",
                format_args!("a list of 1 to {MAX_BATCH_LEN} inputs"),
            ));
        }
        let checked = inputs.iter().map(|input| {
            let input = Fields::from_value("Each entry of batch_input", input)?;
            input.optional_string("reference").map(|_| input)
        });
        Ok(Self { request, inputs: Some(checked.collect::<Result<_>>()?) })
    }

    /// Checks that either all inputs have the parameter, or none.
    pub(super) fn check_uniform(&self, name: &str) -> Result<()> {
        let expected = self.first().value(name).is_some();
        match self.inputs.iter().flatten().all(|input| input.value(name).is_some() == expected) {
            true => Ok(()),
            false => Err(must_be(name, "in all entries of batch_input, or in none")),
        }
    }

    /// Returns the first input.
    pub(super) fn first(&self) -> Fields<'a> {
        self.inputs.iter().flatten().next().copied().unwrap_or(self.request)
    }

    /// Runs `process` on each input. In a batch, an invalid input gets an error entry, and the
    /// others are still processed.
    pub(super) async fn run(
        &self,
        call: &Call<'_>,
        failure: Failure,
        process: impl AsyncFn(Fields<'a>) -> Result<Value>,
    ) -> Result<Reply> {
        let Some(inputs) = &self.inputs else { return Ok(process(self.request).await?.into()) };
        let partial_failure_status =
            self.request.number("partial_failure_response_code", 200..=599)?;
        let mut results = Vec::new();
        let mut failures = 0;
        for &input in inputs {
            let mut result = match process(input).await {
                Ok(result) => result,
                Err(error) if error.kind.is_cluster_error() || call.is_retryable(&error) => {
                    return Err(error);
                }
                Err(error) => {
                    failures += 1;
                    call.record_failed_input(error.kind);
                    call.audit_parameter("failedInputs", failures);
                    let mut result = json!({ "error": error.message });
                    if let Some((name, value)) = &failure.field {
                        result[name] = value.clone();
                    }
                    result
                }
            };
            result["reference"] = input.value("reference").cloned().unwrap_or_else(|| "".into());
            results.push(result);
        }
        let status = match (failures, partial_failure_status) {
            (0, _) => 200,
            (_, Some(status)) if failures < inputs.len() => status as u16,
            _ => failure.status.as_u16(),
        };
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
        Ok(Reply::new(status, json!({ "batch_results": results })))
    }
}

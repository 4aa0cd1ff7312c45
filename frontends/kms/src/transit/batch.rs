//! Requests with one input, or with many in `batch_input`.

use http::StatusCode;
use serde_json::{Value, json};

use super::parameters;
use crate::call::Call;
use crate::error::Result;
use crate::fields::{Fields, must_be};

const MAX_BATCH_LEN: usize = 10_000;

/// The status and the `data` object of a response.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) data: Value,
}

impl From<Value> for Reply {
    fn from(data: Value) -> Self {
        Self { status: StatusCode::OK, data }
    }
}

/// The inputs of a request, after unknown parameters have been rejected.
pub(super) struct Batch<'a> {
    request: Fields<'a>,
    /// `None` if the request has no `batch_input`, and is itself the only input.
    inputs: Option<Vec<Fields<'a>>>,
}

impl<'a> Batch<'a> {
    /// Parses a request. `per_input` lists the parameters of each input, `per_request` those of the
    /// request as a whole.
    pub(super) fn parse(
        request: Fields<'a>,
        per_input: &[&str],
        per_request: &[&str],
    ) -> Result<Self> {
        if request.value("batch_input").is_none() {
            parameters::deny_unknown(request, &[per_input, per_request])?;
            return Ok(Self { request, inputs: None });
        }
        // Old versions of hvac require an input's first parameter even if `batch_input` is given.
        let batch_parameters = ["batch_input", "partial_failure_response_code", per_input[0]];
        parameters::deny_unknown(request, &[per_request, &batch_parameters])?;
        let inputs = request.list("batch_input")?;
        if !(1..=MAX_BATCH_LEN).contains(&inputs.len()) {
            return Err(must_be(
                "batch_input",
                format_args!("a list of 1 to {MAX_BATCH_LEN} inputs"),
            ));
        }
        let checked = inputs.iter().map(|input| {
            let input = Fields::from_value("Each entry of batch_input", input)?;
            input.optional_string("reference")?;
            parameters::deny_unknown(input, &[per_input, &["reference"]]).map(|()| input)
        });
        Ok(Self { request, inputs: Some(checked.collect::<Result<_>>()?) })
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
                    json!({ "error": error.message })
                }
            };
            result["reference"] = input.value("reference").cloned().unwrap_or_else(|| "".into());
            results.push(result);
        }
        let status = match (failures, partial_failure_status) {
            (0, _) => 200,
            (_, Some(status)) if failures < inputs.len() => status as u16,
            _ => 400,
        };
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
        Ok(Reply { status, data: json!({ "batch_results": results }) })
    }
}

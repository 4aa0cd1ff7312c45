//! Requests with one input, or with many in `batch_input`.

use http::StatusCode;
use serde_json::{Value, json};

use super::parameters;
use crate::call::Call;
use crate::error::Result;
use crate::fields::{Fields, must_be};

const MAX_BATCH: usize = 10_000;

pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) data: Value,
}

impl From<Value> for Reply {
    fn from(data: Value) -> Self {
        Self { status: StatusCode::OK, data }
    }
}

/// The inputs of a request, whose parameters have been checked.
pub(super) struct Batch<'a> {
    request: Fields<'a>,
    /// None if the request itself is the one input.
    inputs: Option<Vec<Fields<'a>>>,
}

impl<'a> Batch<'a> {
    /// `of_each` are the parameters of an input, `of_all` those that only the request has.
    pub(super) fn of(request: Fields<'a>, of_each: &[&str], of_all: &[&str]) -> Result<Self> {
        if request.value("batch_input").is_none() {
            parameters::only(request, &[of_each, of_all])?;
            return Ok(Self { request, inputs: None });
        }
        // Old versions of hvac demand the first parameter of an input even beside a batch.
        let own = ["batch_input", "partial_failure_response_code", of_each[0]];
        parameters::only(request, &[of_all, &own])?;
        let inputs = request.list("batch_input")?;
        if !(1..=MAX_BATCH).contains(&inputs.len()) {
            return Err(must_be("batch_input", format_args!("a list of 1 to {MAX_BATCH} inputs")));
        }
        let checked = inputs.iter().map(|input| {
            let input = Fields::of("Each of batch_input", input)?;
            input.optional_text("reference")?;
            parameters::only(input, &[of_each, &["reference"]]).map(|()| input)
        });
        Ok(Self { request, inputs: Some(checked.collect::<Result<_>>()?) })
    }

    pub(super) fn first(&self) -> Fields<'a> {
        self.inputs.iter().flatten().next().copied().unwrap_or(self.request)
    }

    /// In a batch, a wrong input gets its error and the others their results.
    pub(super) async fn answer(
        &self,
        call: &Call<'_>,
        one: impl AsyncFn(Fields<'a>) -> Result<Value>,
    ) -> Result<Reply> {
        let Some(inputs) = &self.inputs else { return Ok(one(self.request).await?.into()) };
        let if_partly = self.request.number("partial_failure_response_code", 200..=599)?;
        let (mut results, mut failures) = (Vec::new(), 0);
        for &input in inputs {
            let mut result = match one(input).await {
                Ok(result) => result,
                Err(error) if error.kind.is_of_cluster() || call.is_worth_repeating(&error) => {
                    return Err(error);
                }
                Err(error) => {
                    failures += 1;
                    call.fail_input(error.kind);
                    call.note("failedInputs", failures);
                    json!({ "error": error.message })
                }
            };
            result["reference"] = input.value("reference").cloned().unwrap_or_else(|| "".into());
            results.push(result);
        }
        let status = match (failures, if_partly) {
            (0, _) => 200,
            (_, Some(status)) if failures < inputs.len() => status as u16,
            _ => 400,
        };
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
        Ok(Reply { status, data: json!({ "batch_results": results }) })
    }
}

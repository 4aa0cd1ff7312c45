//! Tests of the dispatcher with a simulated clock.

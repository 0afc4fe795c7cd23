//! Tests that run whole simulations. They are unit tests so that `cargo test` compiles this large crate only once.

mod etcd_bugs;
mod seeds;

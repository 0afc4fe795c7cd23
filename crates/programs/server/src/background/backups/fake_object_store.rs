//! Stands in for the library in a test. The workers' panic hook recognizes the library by the name of the source file.

pub fn fail() {
    panic!("a malformed response");
}

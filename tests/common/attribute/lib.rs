//! `#[test]` for programs that run their tests with `common::harness`.
#![allow(clippy::expect_used)]

use proc_macro::TokenStream;

/// Registers a function as a test, under its module path and name. `#[test(slow)]` puts it into the
/// slow tier.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, mut function: TokenStream) -> TokenStream {
    let is_slow = match arguments.to_string().as_str() {
        "" => false,
        "slow" => true,
        other => panic!("expected #[test] or #[test(slow)], found #[test({other})]"),
    };
    let words = function.clone().into_iter().map(|token| token.to_string());
    let name = words.skip_while(|word| word != "fn").nth(1);
    let name = name.expect("#[test] belongs on a function");
    let registration = format!(
        "::common::harness::submit! {{
            ::common::harness::Test {{
                path: concat!(module_path!(), \"::{name}\"), run: {name}, is_slow: {is_slow}
            }}
        }}"
    );
    function.extend(registration.parse::<TokenStream>().expect("valid tokens"));
    function
}

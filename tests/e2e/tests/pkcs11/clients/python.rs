//! python-pkcs11.

use hsm_e2e::{Token, run, tool};

use super::DOC_PAGES;

#[test]
#[ignore = "needs pypi"]
fn the_documented_script_signs_and_encrypts() {
    let python = tool::from_environment("pypi", "python3");
    let (_, section) = DOC_PAGES[0].split_once("## Python").unwrap();
    let script = section.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
    let library = Token::library();
    let script = script
        .replace("/usr/local/lib/libhsm_pkcs11.so", library.to_str().unwrap())
        .replace("\"apps\"", &format!("{:?}", Token::LABEL));
    let token = Token::start();
    let password = token.installation().path("web");
    token.write_settings("", &format!("login = \"file\"\npassword-file = {password:?}"));
    run(&mut token.command(&python, &["-c", &script])).success();
    // The second run finds the existing keys.
    run(&mut token.command(&python, &["-c", &script])).success();
}

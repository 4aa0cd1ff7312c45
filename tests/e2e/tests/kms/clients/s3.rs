//! AWS's S3 Encryption Clients in two languages, with moto as the server of S3.

use hsm_e2e::{address, tool};

use super::terminal::Terminal;

/// The S3 server accepts any credentials.
const PROFILE: &str = "[storage]\naws_access_key_id = storage\naws_secret_access_key = storage\n";

#[test]
#[ignore = "variant of tables::requests_survive_killed; needs kms-clients, ruby-s3"]
fn ruby_decrypts_python_objects_across_an_engine_kill_and_a_key_rotation() {
    tool::require("/var/lib/dpkg/info/ruby-aws-sdk-s3.list");
    let mut terminal = Terminal::open();
    let [s3] = address::free();
    let _server = terminal.serve(&format!("moto_server -H 127.0.0.1 -p {}", s3.port()), "s3.log");
    terminal.dev.exported.insert("AWS_ENDPOINT_URL_S3".to_owned(), format!("http://{s3}"));
    terminal.run("mkdir .aws plain").success();
    terminal.write(".aws/credentials", PROFILE);
    address::await_port("moto", s3);

    let recipe = |language| terminal.recipe("S3 Encryption Client", language);
    terminal.python("import boto3\nboto3.client('s3').create_bucket(Bucket='orders')");
    terminal.python(&(recipe("python") + include_str!("s3_write.py")));
    terminal.write("read.rb", &(recipe("ruby") + include_str!("s3_read.rb")));
    assert_eq!(terminal.run("ruby read.rb").success(), "a secret\n200 are the same\n");
}

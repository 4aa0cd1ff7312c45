# Additions to the recipe in docs/kms.md.

terraform {
  encryption {
    key_provider "aws_kms" "dev" {
      kms_key_id = "alias/dev"
      key_spec   = "AES_256"
      region     = "us-east-1"
    }
    method "aes_gcm" "dev" {
      keys = key_provider.aws_kms.dev
    }
    state {
      method = method.aes_gcm.dev
    }
  }
}

data "aws_caller_identity" "current" {}

# To destroy this, the provider writes a default policy with the account that STS reported.
resource "aws_kms_key_policy" "orders" {
  key_id = aws_kms_key.orders.id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { AWS = data.aws_caller_identity.current.arn }
      Action    = "kms:*"
      Resource  = "*"
      Condition = { StringEquals = { "kms:KeySpec" = "SYMMETRIC_DEFAULT" } }
    }]
  })
}

output "caller" {
  value = data.aws_caller_identity.current.arn
}

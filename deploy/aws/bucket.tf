# The bucket for checkpoints and large outputs, and a role that opens nothing else. The head VM
# assumes that role for the coordinator, which never gets the head VM's own credentials.

locals {
  # A cluster whose coordinator uses a key has it in bucket.key, and must not lose it by an apply.
  has_key_file   = try(length(file("${path.module}/bucket.key")) > 0, false)
  has_bucket_key = coalesce(var.create_bucket_key, local.has_key_file)
}

resource "aws_s3_bucket" "cluster" {
  bucket_prefix = "${var.name}-"
  force_destroy = var.force_destroy_bucket
}

# The parts of an interrupted upload are billed, but are in no listing.
resource "aws_s3_bucket_lifecycle_configuration" "cluster" {
  bucket = aws_s3_bucket.cluster.id

  rule {
    id     = "abort-incomplete-uploads"
    status = "Enabled"
    filter {}
    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }
}

resource "aws_s3_bucket_public_access_block" "cluster" {
  bucket                  = aws_s3_bucket.cluster.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

locals {
  bucket_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = ["s3:ListBucket"]
        Resource = [aws_s3_bucket.cluster.arn]
      },
      {
        Effect   = "Allow"
        Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
        Resource = ["${aws_s3_bucket.cluster.arn}/*"]
      },
    ]
  })
}

resource "aws_iam_role" "bucket" {
  name_prefix = "${var.name}-bucket-"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { AWS = aws_iam_role.provider.arn }
    }]
  })
}

resource "aws_iam_role_policy" "bucket" {
  name   = "bucket"
  role   = aws_iam_role.bucket.id
  policy = local.bucket_policy
}

resource "aws_iam_role_policy" "assume_bucket_role" {
  name = "assume-bucket-role"
  role = aws_iam_role.provider.id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect   = "Allow"
      Action   = ["sts:AssumeRole"]
      Resource = [aws_iam_role.bucket.arn]
    }]
  })
}

resource "aws_iam_user" "bucket" {
  count = local.has_bucket_key ? 1 : 0

  # User names are shared by all regions, and the bucket's name is unique.
  name = aws_s3_bucket.cluster.bucket
}

resource "aws_iam_user_policy" "bucket" {
  count = local.has_bucket_key ? 1 : 0

  name   = "bucket"
  user   = aws_iam_user.bucket[0].name
  policy = local.bucket_policy
}

resource "aws_iam_access_key" "bucket" {
  count = local.has_bucket_key ? 1 : 0

  user = aws_iam_user.bucket[0].name
}

# The bucket for checkpoints and large outputs, and a key that opens nothing else. The coordinator
# signs URLs for the nodes, for which it needs a key instead of a role.

resource "aws_s3_bucket" "cluster" {
  bucket_prefix = "${var.name}-"
  force_destroy = var.force_destroy_bucket
}

resource "aws_s3_bucket_public_access_block" "cluster" {
  bucket                  = aws_s3_bucket.cluster.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_iam_user" "bucket" {
  # User names are shared by all regions, and the bucket's name is unique.
  name = aws_s3_bucket.cluster.bucket
}

resource "aws_iam_user_policy" "bucket" {
  name = "bucket"
  user = aws_iam_user.bucket.name
  policy = jsonencode({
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

resource "aws_iam_access_key" "bucket" {
  user = aws_iam_user.bucket.name
}

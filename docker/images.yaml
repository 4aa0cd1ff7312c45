# The sources of the images. The services of compose.yaml extend one of the first two entries, or
# with HSM_REGISTRY one of the last two. So a local image is never pulled from localhost, and a
# failed pull never starts a build.
services:
  image:
    pull_policy: never
  builder:
    pull_policy: never
    build:
      context: ..
      dockerfile: docker/Dockerfile

  image-from-registry:
    pull_policy: missing
  builder-from-registry:
    pull_policy: missing

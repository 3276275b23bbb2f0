# deployments.sh replaces this file in each image.
VERSION = 1
KIND = "good"

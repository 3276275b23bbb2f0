# shellcheck shell=bash
# The broker drops root, delivers a retained message, and saves it in a volume that has its owner from the image.
eventually "a message is published" client mosquitto_pub -h broker -t kitchen -m boiling --retain --qos 1
prints boiling client mosquitto_sub -h broker -t kitchen -C 1
inside broker kill -USR1 1
eventually "the message is saved" inside broker grep boiling /var/lib/mosquitto/mosquitto.db

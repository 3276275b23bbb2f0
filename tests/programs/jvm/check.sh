# shellcheck shell=bash
# The JVM calls a JNI library in /tmp, sizes its heap by the memory limit, finds its MAC address, and lets jcmd attach.
eventually "the native call works" prints 1000 fetch app:8080/uid
fetch app:8080/maps | grep 'r-xp .* /tmp/jna'
matches '^2[45][0-9]$' fetch app:8080/heap
prints 'eth0 6' fetch app:8080/interface
matches HTTP-Dispatcher inside app jcmd 1 Thread.print

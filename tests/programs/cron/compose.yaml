services:
  cron:
    image: programs:1
    command: cron -f
    init: true
    configs: [{source: jobs, target: /etc/cron.d/jobs}]
configs:
  jobs:
    content: |
      * * * * * root echo "a job of $$(whoami)" >/proc/1/fd/1
      * * * * * www-data whoami >/tmp/job

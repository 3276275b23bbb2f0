# shellcheck shell=bash
# A commit is pushed, runs a hook, and is cloned.
eventually "the repository is cloned" client git clone git://git/site.git /first
inside git sh -c 'cd /tmp/site.git/hooks && printf "#!/bin/sh\necho deployed\n" >post-receive && chmod +x post-receive'
client sh -c 'cd /first && cp /usr/bin/dash . && git add . && git -c user.name=Alice -c user.email=alice@mail.test commit -m first'
matches 'remote: deployed' client git -C /first push origin HEAD:main
client git clone git://git/site.git /second
client cmp /usr/bin/dash /second/dash

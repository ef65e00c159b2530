"""Image classifiers at sites, for the commands `experiments.site` and `experiments.site_report`.

site_images, site_classes  read the images of sites, and compare their classes
description                everything that the sites know about each other
site_runs                  default settings, and the `Run` of a set of sites
scoring                    evaluates each model on the images of its own site

A simulation passes that run to the trainer. A real site uses `joint_run`, with these modules:

joint_training             trains or checks one site
preflight                  checks the site before it connects
first_state                sums the features for the initial classifier, or for centring
augmented_step             the step on stored images
disclosure                 lists the messages that leave the site
"""

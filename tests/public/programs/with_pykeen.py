from pykeen.pipeline import pipeline

result = pipeline(dataset="Nations", model="TransE", epochs=4, training_kwargs={"batch_size": 128}, random_seed=0)
result.save_to_directory("out")
